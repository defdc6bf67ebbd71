package compat

import (
	"bytes"
	"crypto/ed25519"
	"fmt"
	"slices"
	"testing"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// level10 is the state that a release stores from feature level 10 on.
type level10 struct {
	*populated
	pair     []*volume // the sources of the groups; the standby follows the first
	members  []*volume // the snapshots of the group "friday"
	archived *metapb.EventGroup
	owners   *metapb.RecordOwnersRequest // the exporter's last request
	stamp    uint64                      // of the replica of single

	// records holds the result of lasting in the released cluster, by volume name.
	records map[string]*metapb.GetVolumeResponse
}

// populateLevel10 returns nil for an older release.
func (p *populated) populateLevel10(t *testing.T) *level10 {
	if p.level(t) < 10 {
		return nil
	}
	l := &level10{populated: p, records: map[string]*metapb.GetVolumeResponse{}}
	l.archiveEvent(t)
	l.createGroup(t)
	l.setSchedules(t, "* * * * *")
	l.shareFileSystem(t)
	l.shareDevice(t)
	testkit.Eventually(t, timeout, "the replica of single has a stamp", func() bool {
		l.stamp = p.single.state(t).GetReplicas()[0].GetStamp()
		return l.stamp > 0
	})
	l.finishSchedules(t)
	l.releasedCLI(t, "standby", "create", "standby", "--source", "table", "--target", serverTarget, "--interval", "1s")
	l.waitApplied(t, l.scheduledBackup(t))
	for _, name := range []string{"table", "journal", "friday-table", "friday-journal", "standby", "files", "device"} {
		l.records[name] = l.lasting(t, name)
	}
	return l
}

// archiveEvent records an event, and then enough others to move it to the archive.
func (l *level10) archiveEvent(t *testing.T) {
	ctx := bounded(t)
	record := func(kind, node string) error {
		event := &metapb.Event{Type: kind, Node: node, Message: "recorded by the release"}
		_, err := l.api.ReportEvent(ctx, &metapb.ReportEventRequest{Event: event})
		return err
	}
	testkit.Check(t, record("Archived", "")) // events about nodes would evict it if it had a node too
	var calls errgroup.Group
	calls.SetLimit(256)
	for i := range metadata.EventsKept {
		calls.Go(func() error { return record("Filler", fmt.Sprint("filler", i)) }) // each node has a rate limit
	}
	testkit.Check(t, calls.Wait())
	l.archived = l.archivedEvent(t)
}

func (l *level10) archivedEvent(t *testing.T) *metapb.EventGroup {
	r, err := l.api.ListEvents(bounded(t), &metapb.ListEventsRequest{Types: []string{"Archived"}})
	if testkit.Check(t, err); len(r.GetGroups()) != 1 {
		t.Fatalf("got the events %v, want the archived one", r)
	}
	return r.GetGroups()[0]
}

// createGroup takes a group snapshot of two volumes, and then changes them.
func (l *level10) createGroup(t *testing.T) {
	for _, name := range []string{"table", "journal"} {
		v := l.create(t, name, "--locality", "consumer", "--schedule-group", "orders")
		v.write(t, l.servers[0], l.random, 2*groupSize)
		l.pair = append(l.pair, v)
	}
	l.releasedCLI(t, "snapshot", "group", "create", "friday", "table", "journal")
	for _, v := range l.pair {
		member := v.attachCopy(t, "friday-"+v.name)
		if source := member.state(t).GetVolume().GetSource(); source.GetGroup() == nil || source.GetFlush() == nil {
			t.Fatalf("%s lacks its group or the outcome of its flush: %v", member.name, source)
		}
		l.members = append(l.members, member)
		v.write(t, l.servers[0], l.random, groupSize)
	}
	l.all = slices.Concat(l.all, l.pair, l.members)
}

func (l *level10) setSchedules(t *testing.T, schedule string) {
	for _, v := range l.pair {
		l.releasedCLI(t, "volume", "set", v.name, "--backup-schedule", schedule, "--backup-target", serverTarget)
	}
}

// finishSchedules waits for a scheduled backup of the pair, and postpones the next one by a year.
func (l *level10) finishSchedules(t *testing.T) {
	backedUp := func(schedule string) error {
		var started []int64
		for _, v := range l.pair {
			s := v.state(t).GetVolume().GetSchedules().GetBackup()
			if s.GetLast() == nil || s.GetRunning() != nil || s.GetTiming().GetSchedule() != schedule {
				return fmt.Errorf("the backup schedule of %s is %v", v.name, s)
			}
			started = append(started, s.GetLast().GetStartedAt())
		}
		if started[0] != started[1] { // a minute ended between the two changes of policy
			return fmt.Errorf("the backups started at %v, not as a group", started)
		}
		return nil
	}
	testkit.Succeeds(t, 2*timeout, func() error { return backedUp("* * * * *") })
	l.setSchedules(t, "366d")
	testkit.Succeeds(t, timeout, func() error { return backedUp("366d") })
}

func (l *level10) scheduledBackup(t *testing.T) string {
	return l.pair[0].state(t).GetVolume().GetSchedules().GetBackup().GetLast().GetBackupId()
}

// waitApplied waits until the standby has applied a backup.
func (l *level10) waitApplied(t *testing.T, backup string) {
	t.Helper()
	testkit.Succeeds(t, timeout, func() error {
		state := l.state(t, &metapb.VolumeRef{Name: "standby"})
		if state.GetVolume().GetLoad().GetStandby().GetApplied().GetBackup() != backup || len(state.GetAttachments()) > 0 {
			return fmt.Errorf("the standby has not finished applying %s: %v", backup, state)
		}
		return nil
	})
}

// shareFileSystem makes the calls of a node plugin that exports a volume with NFS.
func (l *level10) shareFileSystem(t *testing.T) {
	l.releasedCLI(t, "volume", "create", "files", "--size", fmt.Sprint(volumeSize))
	ctx, id := bounded(t), l.state(t, &metapb.VolumeRef{Name: "files"}).GetVolume().GetId()
	exporter, err := l.api.ShareVolume(ctx, &metapb.ShareVolumeRequest{VolumeId: id, Node: "worker1"})
	testkit.Check(t, err)
	reader, err := l.api.ShareVolume(ctx, &metapb.ShareVolumeRequest{VolumeId: id, Node: "worker2", ReadOnly: true})
	testkit.Check(t, err)
	l.owners = &metapb.RecordOwnersRequest{VolumeId: id, Serial: 1, Owners: []string{"Linux NFSv4.2 " + reader.GetId()}}
	testkit.Eventually(t, timeout, "worker1 exports the volume", func() bool {
		r, err := l.api.ReportShares(ctx, &metapb.ReportSharesRequest{
			Node: "worker1", Address: "worker1.invalid:2049", Key: bytes.Repeat([]byte{1}, ed25519.PublicKeySize),
			Shares: []*metapb.ShareReport{{VolumeId: id, ClientId: exporter.GetId(), Candidate: true}},
		})
		testkit.Check(t, err)
		l.owners.AttachmentId = r.GetShares()[0].GetAttachmentId()
		return r.GetShares()[0].GetExporter().GetAddress() != ""
	})
	_, err = l.api.RecordOwners(ctx, l.owners)
	testkit.Check(t, err)
	if share := l.lasting(t, "files").GetVolume().GetShare(); share.Client(reader.GetId()).GetOwner() == "" {
		t.Fatalf("the owner of worker2 is not recorded: %v", share)
	}
}

// shareDevice attaches a volume to two writers.
func (l *level10) shareDevice(t *testing.T) {
	l.releasedCLI(t, "volume", "create", "device", "--size", fmt.Sprint(volumeSize))
	for _, node := range []string{"worker1", "worker2"} {
		l.releasedCLI(t, "attach", "device", "--node", node, "--shared")
	}
}

// lasting returns the parts of a volume's record that restarts and handovers do not change.
func (l *level10) lasting(t *testing.T, name string) *metapb.GetVolumeResponse {
	state := l.state(t, &metapb.VolumeRef{Name: name})
	v := state.GetVolume()
	return &metapb.GetVolumeResponse{Attachments: state.GetAttachments(), Volume: &metapb.Volume{
		Policy: v.GetPolicy(), Source: v.GetSource(), Schedules: v.GetSchedules(), Share: v.GetShare(),
		Load: &metapb.Load{Standby: v.GetLoad().GetStandby()},
	}}
}

// checkStamp checks the stamp of single in the metadata. Reading single checks the stamp in its
// image: with a lower one, its only replica would count as rolled back.
func (l *level10) checkStamp(t *testing.T) {
	if l == nil {
		return
	}
	if m := l.single.state(t).GetReplicas()[0]; m.GetStamp() < l.stamp || m.GetRolledBack() {
		t.Errorf("the replica of single is %v, want a stamp of at least %d", m, l.stamp)
	}
}

// check verifies the state in a fully upgraded cluster, and continues to use it.
func (l *level10) check(t *testing.T) {
	if l == nil {
		return
	}
	l.checkStamp(t)
	for name, want := range l.records {
		if got := l.lasting(t, name); !proto.Equal(got, want) {
			t.Errorf("the record of %s is\n%v, want\n%v", name, got, want)
		}
	}
	if got := l.archivedEvent(t); !proto.Equal(got, l.archived) {
		t.Errorf("the archived event is %v, want %v", got, l.archived)
	}
	l.owners.Serial++
	_, err := l.api.RecordOwners(bounded(t), l.owners)
	testkit.Check(t, err)

	n1, table := l.servers[0], l.pair[0]
	l.run(t, "snapshot", "group", "restore", "friday", "--prefix", "cloned-")
	l.run(t, "backup", "restore", l.scheduledBackup(t), "--group", "--prefix", "loaded-", "--target", serverTarget)
	for i, v := range l.pair {
		l.members[i].attachCopy(t, "cloned-"+v.name).verifyAt(t, n1)
		v.attachCopy(t, "loaded-"+v.name).verifyAt(t, n1)
	}

	table.write(t, n1, l.random, groupSize)
	l.waitApplied(t, parseBackup(t, l.run(t, "backup", "create", table.name, "--target", serverTarget, "-o", "json")).ID)
	l.run(t, "standby", "promote", "standby")
	table.attachCopy(t, "standby").verify(t)
}
