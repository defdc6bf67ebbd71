package leader

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// purgeCase has the deleted volumes v6 and, deleted later, v4. Both have a replica on the first disk
// of n6. Rows edit the state in place.
type purgeCase struct {
	*idleLeader
	purger *Purger
	disk   *metapb.Disk
	writer *metapb.Volume
	purged []string // with "+" if the snapshots go too
	err    error    // of proposals
}

func newPurgeCase(t *testing.T) *purgeCase {
	c := &purgeCase{idleLeader: newLeaderOf(t, 10)}
	c.purger = c.deleteInOrder(6, 4)
	c.disk, c.writer = query.Disk(c.Fleet.View(), c.Reports[6].Disks[0].Id), proto.CloneOf(c.volume(1))
	c.purger.Propose = func(ctx context.Context, command *metapb.Command) (metadata.Result, error) {
		if c.err != nil {
			return metadata.Result{}, c.err
		}
		purge := command.GetUndo().GetPurge()
		name := c.Fleet.View().Volume(query.ID(purge.VolumeId)).GetDeletion().GetName()
		if purge.WithSnapshots {
			name += "+"
		}
		c.purged = append(c.purged, name)
		return c.commit(ctx, command)
	}
	return c
}

func (l *idleLeader) volume(i int) *metapb.Volume {
	return l.Fleet.View().Volume(statetest.VolumeID(i))
}

func (l *idleLeader) elapse(d time.Duration) {
	l.now = l.now.Add(d)
	l.beat()
}

// cloneOf starts the clone with a number.
func (l *idleLeader) cloneOf(source, i int) {
	c := &metapb.CreateVolume{Id: statetest.VolumeID(i).String(), Name: fmt.Sprint("v", i), Source: l.volume(source).Id, Policy: l.volume(source).Policy}
	l.Commit(&metapb.Command{Time: l.now.UnixNano(), Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
}

// fill makes the disk much larger than a volume, and fills it.
func (c *purgeCase) fill(percent int64) {
	c.disk.Capacity, c.disk.Available = 100<<40, (100-percent)<<40
}

func TestPurgeRules(t *testing.T) {
	const day = 24 * time.Hour
	// v7 and v8 are the snapshots of v0, which has a replica on the first disk of n0.
	family := func(c *purgeCase, percent int64) {
		c.Fleet.View().Attachments(statetest.VolumeID(0))[0].Revoking = true
		c.deleteInOrder(0)
		c.disk = query.Disk(c.Fleet.View(), c.Reports[0].Disks[0].Id)
		c.fill(percent)
	}
	for name, row := range map[string]struct {
		change func(*purgeCase)
		purged string
	}{
		"just before the time":          {func(c *purgeCase) { c.elapse(day - 1) }, ""},
		"at the time":                   {func(c *purgeCase) { c.elapse(day) }, "v6 v4"},
		"at the time, after a recovery": {func(c *purgeCase) { c.elapse(day); c.volume(6).Deletion.PurgeAt = 0 }, "v4"},
		"at the time, without a quorum": {func(c *purgeCase) { c.elapse(day); c.err = block.ErrUnavailable }, ""},
		"90% full":                      {func(c *purgeCase) { c.fill(90) }, ""},
		"one byte more":                 {func(c *purgeCase) { c.fill(90); c.disk.Available-- }, "v6+"},
		"91% full":                      {func(c *purgeCase) { c.fill(91) }, "v6+ v4+"},
		"full, after a recovery":        {func(c *purgeCase) { c.fill(99); c.volume(6).Deletion.PurgeAt = 0 }, "v4+"},
		"full, without a quorum":        {func(c *purgeCase) { c.fill(99); c.err = block.ErrUnavailable }, ""},
		"full, and down":                {func(c *purgeCase) { c.fill(99); c.silent = "n6"; c.elapse(time.Hour) }, ""},
		"full, without a usage report":  {func(c *purgeCase) { c.fill(99); c.Nodes.BeginTerm(c.Fleet.View(), 2) }, ""},
		"snapshots, 96% full":           {func(c *purgeCase) { family(c, 96) }, ""},
		"snapshots, 97% full":           {func(c *purgeCase) { family(c, 97) }, "v0+"},
		"only a clone with a snapshot, 91% full": {func(c *purgeCase) {
			family(c, 91)
			c.volume(7).Snapshot, c.volume(8).Source.VolumeId = false, c.volume(7).Id
		}, "v0+"},
	} {
		c := newPurgeCase(t)
		row.change(c)
		if err := c.purger.Round(t.Context()); !errors.Is(err, c.err) || strings.Join(c.purged, " ") != row.purged {
			t.Errorf("%s: purged %q, want %q; error %v", name, c.purged, row.purged, err)
		}
	}
}

// The disk is 99% full, unless the row changes that.
func TestPurgeRulesForARefusedWrite(t *testing.T) {
	const anyDisk, both = -1, "v6+ v4+"
	confine := func(rack string) func(*purgeCase) {
		return func(c *purgeCase) { c.writer.Policy.Access, c.writer.Rack = metapb.Policy_SAME_RACK, rack }
	}
	tiny := func(available int64) func(*purgeCase) {
		return func(c *purgeCase) { c.disk.Capacity, c.disk.Available = 2*available, available }
	}
	for name, row := range map[string]struct {
		refusedOn int // the node
		change    func(*purgeCase)
		purged    string
	}{
		"on this disk, whatever it has reported": {6, func(c *purgeCase) { c.fill(10) }, both},
		"on another disk":                        {0, func(*purgeCase) {}, ""},
		"an allocation":                          {anyDisk, func(*purgeCase) {}, both},
		"two disks are full":                     {anyDisk, func(c *purgeCase) { c.fillFirstDisk(7, 0.99) }, both},
		"the disk has room":                      {anyDisk, func(c *purgeCase) { c.fill(90) }, ""},
		"one extent fits":                        {anyDisk, tiny(block.DefaultExtentSize), ""},
		"no extent fits":                         {anyDisk, tiny(block.DefaultExtentSize - 1), both},
		"the disk is down":                       {anyDisk, func(c *purgeCase) { c.silent = "n6"; c.elapse(time.Hour) }, ""},
		"the disk is drained":                    {anyDisk, func(c *purgeCase) { c.disk.Drained = true }, ""},
		"another type of disk":                   {anyDisk, func(c *purgeCase) { c.writer.Policy.DiskType = "nvme" }, ""},
		"confined to this rack":                  {anyDisk, confine("r6"), both},
		"confined to another one":                {anyDisk, confine("r1"), ""},
		"after a recovery":                       {6, func(c *purgeCase) { c.volume(6).Deletion.PurgeAt = 0 }, "v4+"},
		"without a quorum":                       {6, func(c *purgeCase) { c.err = block.ErrUnavailable }, ""},
	} {
		c, disk := newPurgeCase(t), ""
		if c.fill(99); row.refusedOn != anyDisk {
			disk = c.Reports[row.refusedOn].Disks[0].Id
		}
		row.change(c)
		retry, err := c.purger.MakeRoom(t.Context(), c.writer, disk)
		if !errors.Is(err, c.err) || strings.Join(c.purged, " ") != row.purged || retry != (row.purged != "") {
			t.Errorf("%s: purged %q, want %q; retry %t, error %v", name, c.purged, row.purged, retry, err)
		}
	}
}

func TestPurgeOnOneDiskKeepsThePauseOfAnother(t *testing.T) {
	p := newPurgeCase(t).purger
	p.expectSpace([]*metapb.Member{{DiskId: "a"}})
	if p.expectSpace([]*metapb.Member{{DiskId: "b"}}); !p.purgedWithin("a", freeingPause) {
		t.Error("the first disk would lose more volumes at once")
	}
}

func TestAbandonedCloneRules(t *testing.T) {
	const midway, never = abandonedAfter / 2, 3 * abandonedAfter
	request := func(l *idleLeader, c *CloneCollector) { c.Requested(l.volume(20).Id) }
	for name, row := range map[string]struct {
		age     time.Duration // when the leader first sees it
		midway  func(*idleLeader, *CloneCollector)
		deleted time.Duration // of rounds
	}{
		"abandoned":            {0, nil, abandonedAfter},
		"old when first seen":  {abandonedAfter, nil, never},
		"requested again":      {abandonedAfter - 1, request, midway + abandonedAfter},
		"a new term":           {0, func(l *idleLeader, _ *CloneCollector) { l.term++ }, midway + abandonedAfter},
		"the leader is frozen": {0, func(l *idleLeader, _ *CloneCollector) { l.now = l.now.Add(never) }, abandonedAfter - MaintainEvery},
	} {
		l := newLeaderOf(t, 1)
		l.cloneOf(0, 20)
		l.now = l.now.Add(row.age)
		c, passed := &CloneCollector{Env: l.Env}, time.Duration(0)
		c.Propose = l.commit
		for ; passed < never; passed, l.now = passed+MaintainEvery, l.now.Add(MaintainEvery) {
			if passed == midway && row.midway != nil {
				row.midway(l, c)
			}
			if c.Round(t.Context(), l.term); l.volume(20) == nil {
				break
			}
		}
		if passed != row.deleted {
			t.Errorf("%s: the clone lasted %v, want %v", name, passed, row.deleted)
		}
	}
}

// The node has been gone and silent for one round less than goneAfter. Of its disks, n1 has data on
// one, and n5 on none.
func TestGoneNodeRules(t *testing.T) {
	defaultOf := func(replicas uint32) func(*idleLeader) {
		return func(l *idleLeader) { l.Fleet.View().Cluster().DefaultReplicas = replicas }
	}
	for name, row := range map[string]struct {
		node   string
		change func(*idleLeader)
		want   string
	}{
		"it is empty":             {"n5", func(*idleLeader) {}, "remove"},
		"it has data":             {"n1", func(*idleLeader) {}, "rebuild 1"},
		"its data is rebuilding":  {"n1", func(l *idleLeader) { query.Disk(l.Fleet.View(), l.Reports[1].Disks[0].Id).Lost = true }, ""},
		"it is too early":         {"n5", func(l *idleLeader) { l.now = l.now.Add(-1) }, ""},
		"it has returned":         {"n5", func(l *idleLeader) { l.silent = "" }, ""},
		"the leader is new":       {"n5", func(l *idleLeader) { l.term++ }, ""},
		"the others just suffice": {"n5", defaultOf(9), "remove"},
		"new volumes need it":     {"n5", defaultOf(10), ""},
		"it never had disks":      {"diskless", defaultOf(11), "remove"},
	} {
		l := newLeaderOf(t, 1)
		l.AddNode("diskless")
		got := ""
		d := &Departures{Env: l.Env, Rebuilds: true, Remove: func(context.Context, string) error { got += "remove"; return block.ErrIO }}
		d.Propose = func(_ context.Context, c *metapb.Command) (metadata.Result, error) {
			got += fmt.Sprint("rebuild ", len(c.GetMarkDisks().Disks))
			return metadata.Result{}, block.ErrIO
		}
		testkit.Check(t, d.Round(t.Context(), l.term))
		l.silent, l.Fleet.View().Node(row.node).Departure = row.node, &metapb.Departure{Stage: metapb.Departure_GONE}
		l.elapse(time.Hour)
		for range goneAfter / MaintainEvery {
			testkit.Check(t, d.Round(t.Context(), l.term))
			l.elapse(MaintainEvery)
		}
		row.change(l)
		l.beat()
		if err := d.Round(t.Context(), l.term); got != row.want || (err != nil) != (got != "") {
			t.Errorf("%s: got %q, want %q; error %v", name, got, row.want, err)
		}
	}
}
