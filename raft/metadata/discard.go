package metadata

import (
	"cmp"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
