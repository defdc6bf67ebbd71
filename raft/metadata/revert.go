package metadata

import (
	"cmp"
	"fmt"
	"iter"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The types of events about reverts; see REVERTS.md.
const (
	RevertRequested = "RevertRequested"
	VolumeReverted  = "VolumeReverted"
)

// reverting reports whether a volume is a pending clone of one of its own snapshots.
func (v *volume) reverting() bool { return v.GetRevert().GetPending() }

// clonedFrom returns the id of the volume that a volume's content was last cloned from, or "".
func (v *volume) clonedFrom() string {
	return cmp.Or(v.GetRevert().GetSnapshotId(), v.GetSource().GetVolumeId())
}

// reverted returns ErrUnavailable while a volume is reverting.
func (v *volume) reverted() error {
	if v.reverting() {
		return fmt.Errorf("%w: volume %q is being reverted to snapshot %q: try again when that has finished",
			block.ErrUnavailable, v.Name, v.Revert.SnapshotName)
	}
	return nil
}

// revertVolume discards a volume's data, and asks the snapshot's primary to clone the snapshot in
// its place. It replaces an unfinished revert.
func (d *draft) revertVolume(c *metapb.RevertVolume) (*metapb.Volume, error) {
	v, err := d.find(c.VolumeId)
	if err != nil {
		return nil, err
	}
	if c.Version == 0 {
		return nil, fmt.Errorf("%w: a revert of volume %q must name the version that was inspected", block.ErrInvalid, v.Name)
	}
	if v.Revert.GetFromVersion() == c.Version && v.Revert.SnapshotId == c.SnapshotId {
		return v.Volume, nil
	}
	snapshot, err := d.find(c.SnapshotId)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(d.mayRevert(v, snapshot), v.seenAt(c.Version)); err != nil {
		return nil, err
	}
	if v.reverting() {
		d.cancelClone(v)
		snapshot, _ = d.volumes.Get(snapshot.id)
	}
	next := d.discardContent(v, snapshot)
	next.cancelOverwrite()
	if d.mayBeOverwritten(next) {
		next.Load.Finished, next.Load.Suspended = true, false
	}
	next.Revert = &metapb.Revert{
		SnapshotId: snapshot.Id, SnapshotName: snapshot.Name, FromVersion: c.Version,
		Generation: next.grant.Generation, RequestedAt: d.time, Pending: true,
	}
	d.emitVolume(RevertRequested, next, v.grant.GetNode(), "volume %q is being reverted to snapshot %q, which discards its later writes", v.Name, snapshot.Name)
	if snapshot.extentGroups.Len() == 0 { // there is nothing to clone
		d.endRevert(next)
		return d.store(next), nil
	}
	source := snapshot.changed()
	source.PendingClones = append(source.PendingClones, v.Id)
	d.store(source)
	d.emitVolume(CutRequested, source, source.grant.GetNode(), "a clone of snapshot %q was requested to revert volume %q", source.Name, v.Name)
	return d.store(next), nil
}

func (d *draft) mayRevert(v, snapshot *volume) error {
	switch {
	case v.Snapshot:
		return fmt.Errorf("%w: %q is a snapshot and cannot be reverted", block.ErrReadOnly, v.Name)
	case !snapshot.Snapshot || snapshot.Source.VolumeId != v.Id:
		return fmt.Errorf("%w: %q is not a snapshot of volume %q: `gabion snapshot list --volume %s` shows those",
			block.ErrInvalid, snapshot.Name, v.Name, v.Id)
	case len(v.users()) > 0:
		return fmt.Errorf("%w: volume %q is attached to %s: detach it first", block.ErrInUse, v.Name, nodesOf(v.users()))
	}
	unusable := v.usable()
	// A revert rolls back an overwrite, and a quorum recovery repeats that of a deleted volume.
	if v.overwriting() || v.deleted() && !v.Loading() || d.mayBeOverwritten(v) {
		unusable = nil
	}
	return cmp.Or(v.recovered(), unusable, snapshot.finished(), d.checkNoPendingClones(v, block.ErrUnavailable), d.checkClonable(snapshot, d.rules))
}

// discardContent returns a volume without its data and without what was known about that data. The
// new generation fences its primary. All replicas become leftovers, so that their disks get cleaned.
func (d *draft) discardContent(v, snapshot *volume) *volume {
	next := v.changed()
	g := v.grant.GetGeneration() + 1
	next.grant = &metapb.Grant{Generation: g, Node: v.grant.GetNode(), Process: v.grant.GetProcess()}
	next.extentGroups, next.records, next.move = newExtentGroups(), nil, nil
	for _, m := range v.records {
		next.records = append(next.records, &metapb.Replica{DiskId: m.DiskId, State: metapb.Replica_OUT, AdmittedGeneration: g, MovedGeneration: g})
	}
	next.CacheEpoch++
	next.Size, next.Format = v.WantedSize, snapshot.Format
	next.setEffective(next.fewestReplicas(), v.Wanted().Durability) // a clone has no unsynced writes
	if v.ordered() != nil {
		d.emitMove(MoveCancelled, v, "was cancelled")
	}
	if v.Integrity.GetRunning() != nil {
		d.emitCancelled(v, "the volume is being reverted")
		next.Integrity.Running, next.Integrity.CancelledAt = nil, d.time
	}
	if next.Integrity != nil {
		next.Integrity.Damage = nil
	}
	d.setComplete(next, snapshot.extentGroups.Len() == 0 || snapshot.Integrity.GetComplete())
	return next
}

// endRevert makes a changed volume usable. The caller stores it.
func (d *draft) endRevert(v *volume) {
	v.Revert.Pending = false
	d.emitVolume(VolumeReverted, v, v.grant.GetNode(), "volume %q was reverted to snapshot %q", v.Name, v.Revert.SnapshotName)
}

// finishRevert is finishClone for a reverting volume, which has no extent groups until an attempt has
// started.
func (d *draft) finishRevert(snapshot, v *volume) error {
	if v.extentGroups.Len() == 0 {
		return fmt.Errorf("%w: cloning has not started for volume %q", block.ErrPrecondition, v.Name)
	}
	snapshot.PendingClones = without(snapshot.PendingClones, v.Id)
	d.endRevert(v)
	d.store(v)
	return nil
}

// Reverting yields the volumes with an unfinished revert, in id order.
func (v *View) Reverting() iter.Seq[*metapb.Volume] { return matching(v.busy, (*volume).reverting) }

// checkRevert checks what lets a disk recognise discarded data; see REVERTS.md.
func checkRevert(v *View, vol *volume) error {
	r := vol.Revert
	if r == nil {
		return nil
	}
	if vol.Snapshot || vol.Source.GetPending() || r.Generation == 0 || r.Generation > vol.grant.GetGeneration() || r.FromVersion >= vol.Version {
		return broken("%s %q in generation %d has the revert %v", kindOf(vol.Volume), vol.Name, vol.grant.GetGeneration(), r)
	}
	return nil
}
