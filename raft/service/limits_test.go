package service

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// offline is a service with a copy of a world's state and no log, so that thousands of commands
// cost no syncs. do checks and applies one.
func offline(w *world) (s *Service, do func(*metapb.Command) error) {
	e := &env{store: &store{machine: NewMachine(), space: w.service.space}, nodes: w.service.nodes}
	s = &Service{env: e, volumeAPI: volumeAPI{e}}
	s.store.machine.state.Restore(w.service.store.view())
	return s, func(c *metapb.Command) error {
		c.Level = metadata.Level
		if r, final := s.store.dryRun(c); final {
			return r.Err
		}
		return s.store.machine.state.Apply(s.store.view().Index()+1, c).Err
	}
}

func numberedID(kind byte, i int) string { return block.UUID{kind, byte(i >> 8), byte(i)}.String() }

func attachReader(volume, node string) *metapb.Command {
	return &metapb.Command{Kind: &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Attachment: &metapb.Attachment{
		Id: block.NewUUID().String(), VolumeId: volume, Node: node, ReadOnly: true, Token: newToken(),
	}}}}
}

func TestCountLimits(t *testing.T) {
	t.Parallel()
	w, _ := filled(t) // one node, with one disk
	db := w.volume("db").Volume
	for _, c := range []struct {
		accepted int
		command  func(i int) *metapb.Command
		want     error
		says     string
	}{
		{maxNodes - 1, func(i int) *metapb.Command {
			return &metapb.Command{Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{Node: node(fmt.Sprint("m", i))}}}
		}, block.ErrTooLarge, "at most 1024 nodes"},
		{43, func(i int) *metapb.Command { // 43 * 381 + 1 = 16384
			put := &metapb.PutDisks{Node: "n1"}
			for k := range 381 {
				put.Disks = append(put.Disks, &metapb.Disk{Id: numberedID(0xe0, i*381+k), State: metapb.Disk_ONLINE})
			}
			return &metapb.Command{Kind: &metapb.Command_PutDisks{PutDisks: put}}
		}, block.ErrTooLarge, "at most 16384 disks"},
		{maxAttachments, func(i int) *metapb.Command { return attachReader(db.Id, fmt.Sprintf("c%05d", i)) }, block.ErrNoSpace, "at most 5000 nodes"},
		{maxPendingClones, func(i int) *metapb.Command {
			return &metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
				Id: numberedID(0xe1, i), Name: fmt.Sprint("s", i), Policy: db.Policy, Source: db.Id, Snapshot: true,
			}}}
		}, block.ErrNoSpace, "at most 1024 unfinished"},
	} {
		_, do := offline(w)
		for i := range c.accepted {
			if err := do(c.command(i)); err != nil {
				t.Fatalf("%s: number %d: %v", c.says, i, err)
			}
		}
		wantError(t, do(c.command(c.accepted)), c.want, c.says)
		wantError(t, do(c.command(0)), nil) // a repeat
	}
	many := &metapb.RegisterNodeRequest{Node: node("n2"), Disks: slices.Repeat([]*metapb.Disk{disk(2, gib)}, 1025)}
	wantError(t, second(w.RegisterNode(t.Context(), many)), block.ErrTooLarge, "at most 1024")
}

func TestSmallExtentsLimitVolumeSize(t *testing.T) {
	t.Parallel()
	w := newWorld(t, func(c *Config) { c.ExtentSize = block.MinExtentSize })
	w.register("n1", disk(1, gib))
	if c := testkit.Must(w.GetCapacity(t.Context(), &metapb.GetCapacityRequest{})); c.MaximumVolumeSize != 512*gib {
		t.Errorf("capacity: %v", c)
	}
	wantError(t, w.tryCreate("v", 512*gib+4096, nil), block.ErrTooLarge, "--extent-size of 256KiB", "is 512GiB")
	w.create("v", 512*gib)
	wantError(t, second(w.ResizeVolume(t.Context(), &metapb.ResizeVolumeRequest{Volume: byName("v"), Size: tib})), block.ErrTooLarge)
}

func TestMemberLimit(t *testing.T) {
	t.Parallel()
	var c placement.Cluster
	var replicas []*metapb.Replica
	for i := range query.MaxDisksPerVolume + 1 {
		c.Disks = append(c.Disks, &metapb.Disk{Id: numberedID(0xe0, i)})
		replicas = append(replicas, &metapb.Replica{DiskId: c.Disks[i].Id})
	}
	if below, at := query.WithinDiskLimit(c, replicas[2:]), query.WithinDiskLimit(c, replicas[1:]); !slices.Equal(below.Disks, c.Disks) || !slices.Equal(at.Disks, c.Disks[1:]) {
		t.Errorf("%d disks are eligible below the limit, and %d at it", len(below.Disks), len(at.Disks))
	}
}

// At the limits, and with the longest texts, each message that is not paged fits its receiver.
func TestLargestMessagesFit(t *testing.T) {
	t.Parallel()
	const maxAnswer, most = 64 << 20, math.MaxInt64 // what released clients accept
	text, name := strings.Repeat("t", 1024), strings.Repeat("n", 253)
	life := &metapb.Incarnation{Boot: proc, Process: proc, Instance: proc}
	replicas := slices.Repeat([]*metapb.Replica{{DiskId: proc, State: metapb.Replica_IN, Incarnation: life, AdmittedGeneration: most, MovedGeneration: most}},
		query.MaxDisksPerVolume+maxExtentGroups*placement.MaxReplicas)
	attachments := slices.Repeat([]*metapb.Attachment{{Id: proc, VolumeId: proc, Node: name, CreatedAt: most, TokenDigest: newToken()}}, maxAttachments)
	long := strings.Repeat(text, 100)
	conditions := diagnosis.Bound(slices.Repeat([]*metapb.Condition{{Object: long, Problem: long, Remedy: long}}, maxDisks))
	for m, limit := range map[proto.Message]int{
		&metapb.Takeover{Replicas: replicas}: maxRequest,
		&metapb.VolumeMap{
			Replicas: replicas, Attachments: attachments, PendingClones: slices.Repeat([]*metapb.PendingClone{{Volume: &metapb.Volume{Name: text}}}, maxPendingClones),
			ExtentGroups: slices.Repeat([]*metapb.ExtentGroup{{Index: maxVolumeExtentGroups, Disks: []string{proc, proc, proc}}}, maxVolumeExtentGroups),
		}: maxAnswer,
		&metapb.GetVolumeResponse{
			Replicas: replicas, Attachments: attachments, Conditions: conditions,
			Places: slices.Repeat([]*metapb.Place{{Node: name, Rack: name, Path: text}}, len(replicas)),
		}: maxAnswer,
		&metapb.ListDisksResponse{Disks: slices.Repeat([]*metapb.Disk{{Id: proc, Node: name, Path: text, Problem: text, IoMode: text, Incarnation: life}}, maxDisks)}: maxAnswer,
		&metapb.ListNodesResponse{Nodes: slices.Repeat([]*metapb.Node{{Name: name, Rack: name, Version: strings.Repeat(text, 8)}}, maxNodes)}:                         maxAnswer,
	} {
		if size := proto.Size(m); size > limit*9/10 { // the rest is for the fields of fixed size
			t.Errorf("%T has %d bytes of %d", m, size, limit)
		}
	}
}

func TestConditionsAreBounded(t *testing.T) {
	t.Parallel()
	w, _ := filled(t)
	list := slices.Repeat([]*metapb.Condition{condition(metapb.Condition_WARNING, "volume db", "Minor.", "")}, maxConditions+4)
	list = append(list, condition(metapb.Condition_ERROR, "volume db", "Major.", ""))
	w.complain("n1", list...)
	for _, got := range [][]*metapb.Condition{w.status(), w.volume("db").Conditions} {
		if len(got) != maxConditions+1 || got[0].Problem != "Major." {
			t.Fatalf("%d conditions, the first is %v", len(got), got[0])
		}
		says(t, got[maxConditions:], "cluster", "omits 5 more conditions")
	}
}

func TestPagesAreBoundedInBytes(t *testing.T) {
	t.Parallel()
	w, _ := clusterOf(t, 1)
	var volumes []*metapb.Volume
	for i := range 8 {
		volumes = append(volumes, w.create(fmt.Sprint("v", i), gib))
	}
	s, do := offline(w)
	const readers = 500
	for i := range readers * len(volumes) {
		wantError(t, do(attachReader(volumes[i/readers].Id, fmt.Sprintf("%0250d", i))), nil)
	}
	v := s.store.view()
	page := s.listPage(v, volumes, defaultPage, nil)
	rest := v.Volumes(testkit.Must(parseToken(page.NextToken)), 0)
	if len(page.Volumes) != 6 || len(page.Attachments) != 6*readers || len(rest) != 2 {
		t.Errorf("a page of %d volumes and %d bytes leaves %d", len(page.Volumes), proto.Size(page), len(rest))
	}
}

func TestUsageVersions(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 1)
	type used = map[string]int64
	for _, c := range []struct {
		what          string
		base, version uint64
		contents      used
		has           uint64
		a, b          int64
	}{
		{"changes that reach a new leader", 4, 5, used{"a": 9}, 0, 0, 0},
		{"the first page", 0, 6, used{"a": 1}, 6, 1, 0},
		{"the second page", 6, 7, used{"b": 2}, 7, 1, 2},
		{"a repeat", 6, 7, used{"b": 2}, 7, 1, 2},
		{"a deletion", 7, 8, used{"b": 0}, 8, 1, 0},
		{"a late repeat", 6, 7, used{"b": 2}, 8, 1, 0},
		{"a report without a version", 0, 0, used{"b": 3}, 0, 0, 3},
	} {
		r := testkit.Must(w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{
			Node: "n1", UsageBase: c.base, UsageVersion: c.version, Contents: []*metapb.DiskContent{{DiskId: d[0].Id, Used: c.contents}},
		}))
		u := &w.service.leader.Nodes.Usage
		if a, b := u.Used("a", d[0].Id), u.Used("b", d[0].Id); r.UsageVersion != c.has || a != c.a || b != c.b {
			t.Errorf("%s: version %d, a %d, b %d", c.what, r.UsageVersion, a, b)
		}
	}
}
