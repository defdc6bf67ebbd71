package metadata

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The types of events about reclaimed data; see UNDELETE.md.
const (
	replicaReclaimed  = "ReplicaReclaimed"
	snapshotReclaimed = "SnapshotReclaimed"
)

// Reclaimable reports whether the cluster may give a volume up when it needs its space or its disk.
// That is a deleted volume, an unused scheduled snapshot of one, or an unused snapshot that only
// speeds up the next backup or a resync. A quorum recovery puts such records in doubt.
func (v *View) Reclaimable(id block.VolumeID) bool {
	vol := v.lookup(id)
	return vol.awaitsPurge() || v.goesWithSource(vol) || v.savesReads(vol)
}

// awaitsPurge reports whether a volume is deleted, and the cluster will purge it. A revert replaces
// its extent groups, and so must finish first.
func (v *volume) awaitsPurge() bool { return v.GetDeletion().GetPurgeAt() != 0 && !v.reverting() }

func (v *volume) unusedSnapshot() bool {
	return v.GetSnapshot() && !v.pending() && !v.closed() && len(v.lastingUsers())+len(v.PendingClones) == 0
}

// lastingUsers omits the attachments that are being revoked. The replica that must confirm their
// end may be lost.
func (v *volume) lastingUsers() []*metapb.Attachment {
	return slices.DeleteFunc(v.users(), (*metapb.Attachment).GetRevoking)
}

// automatic reports whether no user has asked to keep a snapshot.
func (v *volume) automatic() bool { return v.madeBySchedule() || v.Released }

// goesWithSource reports whether a snapshot yields together with its deleted source.
func (v *View) goesWithSource(s *volume) bool {
	return s.unusedSnapshot() && s.automatic() && v.lookupText(s.Source.VolumeId).awaitsPurge()
}

// savesReads reports whether a snapshot serves only to find the changes for the next backup, or for
// a resync.
func (v *View) savesReads(s *volume) bool {
	if !s.unusedSnapshot() || v.backingUp(s) || v.sourceVolume(s).GetRecovery() != nil {
		return false
	}
	// A member that is backed up after its group was dissolved would leave the group incomplete.
	needsGroup := func(m *volume) bool { return v.backingUp(m) && v.sourceVolume(m).Deletion == nil }
	return s.Released || s.Schedules.GetMadeBy() == backupSchedule && !slices.ContainsFunc(v.groupMembers(s.group().GetName()), needsGroup)
}

// backingUp reports whether a snapshot is that of an unfinished scheduled backup. One that waits for
// a restore in place does not count, because the restore may be waiting for its space.
func (v *View) backingUp(s *volume) bool {
	source := v.sourceVolume(s)
	return source.GetSchedules().GetBackup().GetRunning().GetSnapshotId() == s.Id && !source.GetOverwrite().GetRunning()
}

// release makes a snapshot reclaimable, unless the cluster has its own use for it.
func (d *draft) release(c *metapb.ReleaseSnapshotRequest) (*metapb.Volume, error) {
	s, err := d.findFinished(c.SnapshotId)
	switch {
	case err != nil:
		return nil, err
	case s.Released:
		return s.Volume, nil
	case !s.Snapshot, s.madeBySchedule(), s.group() != nil:
		return nil, fmt.Errorf("%w: %s %q cannot be released: name a snapshot that belongs to no schedule or group", block.ErrInvalid, kindOf(s.Volume), s.Name)
	case d.sourceVolume(s).Loading():
		return nil, fmt.Errorf("%w: the source of snapshot %q is a standby or is being restored, and may need it", block.ErrInUse, s.Name)
	}
	d.adoptBaseline(s)
	next := s.changed()
	next.Released = true
	return d.store(next), nil
}

// reclaim repeats the leader's decision, since the state may have changed after it.
func (d *draft) reclaim(c *metapb.Reclaim) error {
	id, err := parseVolume(c.VolumeId)
	switch v := d.lookup(id); {
	case err != nil:
		return err
	case c.DiskId == "":
		return d.reclaimSnapshot(v)
	case !v.awaitsPurge() || v.Deletion.DeletedAt != c.DeletedAt:
		return fmt.Errorf("%w: volume %s is not reclaimable, or was deleted again since it was looked up", block.ErrStale, id)
	default:
		return d.reclaimReplica(v, c.DiskId)
	}
}

func (d *draft) reclaimSnapshot(s *volume) error {
	if s.Volume == nil {
		return nil
	}
	if !d.savesReads(s) {
		return fmt.Errorf("%w: %s %q is in use, or does not only speed up a backup or a resync", block.ErrStale, kindOf(s.Volume), s.Name)
	}
	work := "backup"
	if d.ServesResync(s.id) {
		work = "resync"
	}
	d.emitVolume(snapshotReclaimed, s, "", "snapshot %q was deleted because its space or its disk is needed, so the next %s of volume %q may read all its data",
		s.Name, work, s.Source.VolumeName)
	d.routine = true
	d.removeAlone(s)
	return nil
}

// removeAlone removes a snapshot, and dissolves any group of it. The jobs that backed up the group
// then remember it, because the retention of their backups depends on it.
func (d *draft) removeAlone(s *volume) {
	g := s.group()
	for _, m := range d.groupMembers(g.GetName()) {
		source := d.lookupText(m.Source.VolumeId)
		if d.rules.reclaimsSnapshots() && source.lastBackup().GetSnapshotId() == m.Id {
			next := source.annotated()
			next.lastBackup().GroupId, next.lastBackup().GroupOmitted = g.Id, g.Omitted
			d.store(next)
		}
	}
	d.remove(s)
	d.dissolveGroup(g.GetName())
}

func (v *volume) lastBackup() *metapb.ScheduledJob { return v.GetSchedules().GetBackup().GetLast() }

// reclaimReplica takes a disk from a deleted volume, and from the snapshots that go with it.
func (d *draft) reclaimReplica(deleted *volume, diskID string) error {
	_, from, err := d.findDisk(diskID)
	if err != nil {
		return err
	}
	for _, v := range slices.Insert(d.snapshotsOf(deleted), 0, deleted) {
		if !v.hasDataOn(from.number) || v.Snapshot && !d.goesWithSource(v) {
			continue
		}
		next, err := d.withoutDisk(v, from)
		if err != nil {
			return err
		}
		d.store(next)
		d.emit(&metapb.Event{Type: replicaReclaimed, VolumeId: v.Id, VolumeName: v.Name, Node: next.grant.Node, DiskId: from.Id},
			"the deleted volume %q gave up its replica on disk %s, and has another", deleted.Deletion.Name, from.Id)
		d.routine = true // the other events only wake primaries
	}
	return nil
}

// withoutDisk returns a volume whose data on a disk is left over. The new generation fences its
// primary, which assumes that only its own commands change the extent groups.
func (d *draft) withoutDisk(v *volume, from disk) (*volume, error) {
	next, trusted := v.changed(), d.trustedDisks(v)
	for n := range trusted { // no primary marks a failed disk out of an idle volume
		trusted[n] = trusted[n] && d.Disk(d.numbered[n-1]).State != metapb.Disk_FAILED
	}
	for index, r := range entries(v.extentGroups) {
		if !r.has(from.number) {
			continue
		}
		rest := r.without(from.number)
		if rest.among(trusted) == 0 {
			return nil, fmt.Errorf("%w: extent group %d of %s %q is in sync on no other disk than %s", block.ErrStale, index, kindOf(v.Volume), v.Name, from.Id)
		}
		next.extentGroups = next.extentGroups.Set(index, rest)
	}
	next.grant, next.move = d.regrant(next), nil
	m := proto.CloneOf(v.record(from.Id))
	m.State, m.Chosen, m.RolledBack = metapb.Replica_OUT, false, false // no takeover waits for it
	next.recordLeftover(m)
	next.recountReplicas()
	return next, nil
}

// trustedDisks returns the disks of the in-sync replicas that were not rolled back.
func (v *View) trustedDisks(vol *volume) map[diskNumber]bool {
	return v.disksWhere(vol, func(m *metapb.Replica) bool { return !isOut(m) && !m.RolledBack })
}

// regrant returns a volume's next grant. The primary stays, unless only other nodes seem to have a
// working in-sync replica. The leader replaces one that turns out to be down.
func (v *View) regrant(vol *volume) *metapb.Grant {
	g := &metapb.Grant{Generation: vol.grant.Generation + 1, Node: vol.grant.Node, Process: vol.grant.Process}
	var fit []string
	for _, m := range vol.records {
		on := v.registered(m.DiskId)
		if _, down := v.outages.Get(on.Node); !down && !isOut(m) && inService(on.Disk) && vol.hasDataOn(on.number) {
			fit = append(fit, on.Node)
		}
	}
	if len(fit) > 0 && !slices.Contains(fit, g.Node) {
		g.Node, g.Process = fit[0], v.Node(fit[0]).Process
	}
	return g
}

func checkReclaim(v *View, vol *volume) error {
	if vol.Released && (!vol.Snapshot || vol.pending() || vol.group() != nil && !vol.madeBySchedule()) {
		return broken("%s %q is released, but is no finished snapshot, or belongs to a user's group", kindOf(vol.Volume), vol.Name)
	}
	return nil
}
