package metadata

import (
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// overwriteStarted is the type of the event that begins a restore in place; see LOADS.md.
const overwriteStarted = "RestoreStarted"

func (v *volume) overwriting() bool { return v.GetOverwrite().GetRunning() }

// beginOverwrite requests a snapshot of a detached volume, and starts a load into the volume. It
// joins a running overwrite with the same content, unless it discards the volume's.
func (d *draft) beginOverwrite(c *metapb.OverwriteVolumeRequest) (*metapb.Volume, error) {
	v, err := d.find(c.VolumeId)
	_, badID := parseVolume(c.SnapshotId)
	switch err = cmp.Or(err, badID, checkNewLoad(&metapb.CreateVolume{Load: c.Load})); {
	case err != nil:
		return nil, err
	case c.Load == nil || c.Load.Standby != nil || c.Load.Live:
		return nil, fmt.Errorf("%w: a restore in place must name one backup, and cannot be live", block.ErrInvalid)
	case v.Overwrite.GetSnapshotId() == c.SnapshotId:
		return v.Volume, nil
	case c.Discard:
		return d.overwriteBlank(v, c)
	case v.overwriting() && v.Load.Content() == c.Load.Content():
		return v.Volume, nil
	}
	if err := d.mayOverwrite(v); err != nil {
		return nil, err
	}
	name := d.freeName(v.Name, "-before-restore-", c.SnapshotId)
	if err := d.createSnapshot(v, c.SnapshotId, name, &metapb.Flush{}, nil); err != nil {
		return nil, err
	}
	next := d.lookup(v.id).changed()
	next.Overwrite = &metapb.Overwrite{SnapshotId: c.SnapshotId, SnapshotName: name, Running: true, EarlierLoad: next.Load}
	next.Load = proto.CloneOf(c.Load)
	d.emitVolume(overwriteStarted, next, v.grant.GetNode(), "volume %q is being restored from %s, and snapshot %q keeps its content", v.Name, c.Load.Content(), name)
	return d.store(next), nil
}

func (d *draft) mayOverwrite(v *volume) error {
	switch err := cmp.Or(v.finished(), v.usable(), v.checkWritable(v.users()), v.filled()); {
	case err != nil:
		return err
	case v.Size != v.WantedSize:
		return fmt.Errorf("%w: volume %q is still growing: try again when that has finished", block.ErrUnavailable, v.Name)
	}
	return d.checkNoPendingClones(v, block.ErrUnavailable)
}

// checkWritable refuses a snapshot, and a volume that has some users.
func (v *volume) checkWritable(users []*metapb.Attachment) error {
	switch {
	case v.Snapshot:
		return fmt.Errorf("%w: %q is a snapshot and cannot be written: name a volume", block.ErrReadOnly, v.Name)
	case len(users) > 0:
		return fmt.Errorf("%w: volume %q is attached to %s: stop its pods or detach it first", block.ErrInUse, v.Name, nodesOf(users))
	}
	return nil
}

// stopOverwrite fences the loaders of the overwrite that a command names, if it still runs.
func (d *draft) stopOverwrite(v *volume, c *metapb.UpdateLoadRequest) (*metapb.Volume, error) {
	if !v.overwriting() || v.Load.Permanent {
		return v.Volume, nil
	}
	next := v.annotated()
	next.Load.Permanent, next.Load.Failure = true, c.Failure
	d.emitVolume(LoadFailed, next, "", "the restore of volume %q was stopped: %s", v.Name, c.Failure)
	return d.store(next), checkName("reason for the failure", c.Failure, MaxLoadFailure, control)
}

// endOverwrite ends any overwrite of a changed volume. Without a failure, it has the backup's content.
func (v *volume) endOverwrite(failure string) {
	if o := v.Overwrite; o.GetRunning() {
		o.Running, o.Loader, o.Failure = false, v.Load.Loader, failure
		v.Load, o.EarlierLoad = o.EarlierLoad, nil
	}
}

// recordRestoration notes in a changed volume that it has the backup of its overwrite. A return to
// one of its own backups must not erase the volume that it descends from, so one other source stays.
func (d *draft) recordRestoration(v *volume) {
	backup, at := v.Load.BackupID(), d.logPosition()
	if backup == "" || at == nil {
		return
	}
	others := slices.DeleteFunc(v.Restorations, func(r *metapb.Restoration) bool { return r.SharesVolumeWith(backup) })
	v.Restorations = append(others[max(len(others)-1, 0):], &metapb.Restoration{Backup: backup, Finished: at})
}

// cancelOverwrite ends any overwrite of a changed volume that does not get the backup's content.
func (v *volume) cancelOverwrite() { v.endOverwrite(cmp.Or(v.Load.GetFailure(), "it was cancelled")) }

// mayBeOverwritten reports whether a volume's load may be an overwrite of which a quorum recovery
// has learned only from the disks.
func (d *draft) mayBeOverwritten(v *volume) bool {
	return d.rules.restoresInPlace() && v.Load.GetSuspended() && v.Standby() == nil
}

// checkNotKept refuses to delete the snapshot that an overwrite needs for a rollback.
func (d *draft) checkNotKept(v *volume) error {
	source := d.lookupText(v.Source.GetVolumeId())
	if source.overwriting() && source.Overwrite.SnapshotId == v.Id && !v.pending() && !source.Load.Suspended {
		return fmt.Errorf("%w: snapshot %q holds the old content of volume %q, which is being restored: wait until that has finished", block.ErrInUse, v.Name, source.Name)
	}
	return nil
}

func checkOverwrite(v *View, vol *volume) error {
	switch o := vol.Overwrite; {
	case o == nil:
	case o.Running && !vol.Loading():
		return broken("volume %q has the overwrite %v and the load %v", vol.Name, o, vol.Load)
	case o.Running && !o.Discarded && !vol.Load.Suspended && v.lookupText(o.SnapshotId).Volume == nil:
		return broken("volume %q is being overwritten without a snapshot", vol.Name)
	case o.Running && len(vol.PendingClones) > 0 && len(vol.attachments) > 0:
		return broken("volume %q is being overwritten before its snapshot is ready", vol.Name)
	}
	return nil
}

// discarding reports whether a volume is being overwritten, and its old content is gone.
func (v *volume) discarding() bool { return v.overwriting() && v.Overwrite.Discarded }

// overwriteBlank discards a volume's data like a revert to a blank snapshot, and starts a load. It
// replaces an unfinished overwrite or revert, and needs no primary. See LOADS.md.
func (d *draft) overwriteBlank(v *volume, c *metapb.OverwriteVolumeRequest) (*metapb.Volume, error) {
	if err := v.mayDiscard(); err != nil {
		return nil, err
	}
	d.cancelClone(v)
	for _, s := range d.snapshotsOf(v) {
		if s = d.lookup(s.id); d.discardedWith(v, s) { // an earlier removal may have changed it
			d.remove(s)
		}
	}
	next := d.discardContent(d.lookup(v.id), &volume{Volume: &metapb.Volume{Format: metapb.Volume_NONE}, extentGroups: newExtentGroups()})
	next.cancelOverwrite()
	next.abandonFill()
	next.Revert = &metapb.Revert{SnapshotId: c.SnapshotId, FromVersion: v.Version, Generation: next.grant.Generation, RequestedAt: d.time}
	next.Overwrite = &metapb.Overwrite{SnapshotId: c.SnapshotId, Running: true, Discarded: true, EarlierLoad: next.Load}
	next.Load = proto.CloneOf(c.Load)
	for len(next.attachments) > 0 { // their requests can reach only discarded images
		d.detach(next, 0)
	}
	d.emitVolume(overwriteStarted, next, v.grant.GetNode(), "volume %q is being restored from %s, and its old content was discarded", v.Name, c.Load.Content())
	return d.store(next), d.checkNoPendingClones(next, block.ErrInUse)
}

func (v *volume) mayDiscard() error {
	switch {
	case v.Source.GetPending(), v.closed():
		return v.finished()
	case v.overwriting() && !v.deleted(): // only loaders can be attached
		return nil
	}
	return cmp.Or(v.usable(), v.checkWritable(v.lastingUsers()))
}

// discardedWith reports whether a snapshot is deleted with the content of a volume. Those are the
// unused ones that the cluster has taken for a backup or for the unfinished restore, and those that
// a schedule is waiting for.
func (d *draft) discardedWith(v, s *volume) bool {
	if s.Source.VolumeId != v.Id || s.group() != nil || s.closed() || len(s.lastingUsers())+len(s.PendingClones) > 0 {
		return false
	}
	return v.overwriting() && s.Id == v.Overwrite.SnapshotId || s.pending() && s.madeBySchedule() || d.Reclaimable(s.id)
}

// cancelOwnSnapshots removes the pending snapshots that the cluster has requested of a volume which
// is to be deleted, since on a full or lost disk they never become ready. That ends an overwrite.
func (d *draft) cancelOwnSnapshots(id block.VolumeID) {
	v := d.lookup(id)
	if !d.rules.reclaimsSnapshots() {
		return
	}
	for _, clone := range v.GetPendingClones() {
		switch s := d.lookupText(clone); {
		case clone != v.Overwrite.GetSnapshotId() && !s.madeBySchedule():
		case s.group() == nil:
			d.remove(s)
		default:
			for _, m := range d.groupMembers(s.group().Name) {
				d.remove(d.lookup(m.id))
			}
		}
	}
}
