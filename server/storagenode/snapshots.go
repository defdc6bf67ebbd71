package storagenode

import (
	"context"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// snapshotsDamaged is the event by which a disk's server makes the primaries of a volume's snapshots
// open them. It names one of the snapshots, because their source may have been deleted.
const snapshotsDamaged = "SnapshotsDamaged"

// replicaDamaged is the same event for a volume that has its own data file.
const replicaDamaged = "ReplicaDamaged"

// reportDamagedSnapshots implements replica.Config.Damaged. It reports nothing once all the
// snapshots are marked out on the disk.
func (p *controlPlane) reportDamagedSnapshots(ctx context.Context, disk block.DiskID, source block.VolumeID) error {
	view := p.machine.View()
	found := view.Select(metadata.Position{}, 1, func(v *metapb.Volume) bool {
		id, _ := parseVolumeID(v.GetId())
		return v.GetSnapshot() && mayBeInChainOf(view, id, source) && inSyncOn(view, id, disk)
	})
	if len(found) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, 10*heartbeatInterval)
	defer cancel()
	id, _ := parseVolumeID(found[0].GetId())
	return p.metadata().ReportEvent(ctx, core.Event{
		Type: snapshotsDamaged, Volume: id, Disk: disk,
		Message: fmt.Sprintf("snapshots of volume %q are damaged on disk %s; they are rebuilt if they have other replicas",
			found[0].GetSource().GetVolumeName(), disk),
	})
}

// reportDamagedReplica implements replica.Config.ImageDamaged.
func (p *controlPlane) reportDamagedReplica(ctx context.Context, disk block.DiskID, id block.VolumeID) error {
	if view := p.machine.View(); !repairable(view.Volume(id)) || !inSyncOn(view, id, disk) {
		return fmt.Errorf("%w: no primary can repair volume %s on disk %s", block.ErrPrecondition, id, disk)
	}
	ctx, cancel := context.WithTimeout(ctx, 10*heartbeatInterval)
	defer cancel()
	return p.metadata().ReportEvent(ctx, core.Event{
		Type: replicaDamaged, Volume: id, Disk: disk,
		Message: fmt.Sprintf("the replica on disk %s has bad blocks; they are repaired if another replica has them", disk),
	})
}

// repairable reports whether a primary would act on a report of bad blocks. It needs checksums, and
// cannot open a clone or a reverted volume until that is complete.
func repairable(v *metapb.Volume) bool {
	return v.GetPolicy().WantsChecksums() && !v.GetSource().GetPending() && !v.GetRevert().GetPending()
}

func inSyncOn(view *metadata.View, id block.VolumeID, disk block.DiskID) bool {
	return slices.ContainsFunc(view.Replicas(id), func(m *metapb.Replica) bool {
		return m.GetDiskId() == disk.String() && m.GetState() == metapb.Replica_IN
	})
}

// mayBeInChainOf reports whether a disk may store a snapshot in a source's chain. The metadata does
// not say whether a deleted volume was a snapshot, so its snapshots count for the whole family.
func mayBeInChainOf(view *metadata.View, snapshot, source block.VolumeID) bool {
	origin := snapshot
	for origin != source && view.Volume(origin).GetSnapshot() {
		origin, _ = parseVolumeID(view.Volume(origin).GetSource().GetVolumeId())
	}
	return origin == source || view.Volume(origin) == nil && view.Family(snapshot) == view.Family(source)
}

// followDamage starts this node's repairs if an event is a disk's report of damage.
func (f *follower) followDamage(id block.VolumeID, e *metapb.Event) {
	if e.GetType() != snapshotsDamaged && e.GetType() != replicaDamaged {
		return
	}
	switch disk, err := block.ParseUUID(e.GetDiskId()); {
	case err != nil:
	case e.GetType() == snapshotsDamaged:
		f.examineLine(id, block.DiskID{UUID: disk})
	case f.view().Grant(id).GetNode() == f.node:
		f.check(block.DiskID{UUID: disk}, []block.VolumeID{id})
	}
}

// examineLine examines a snapshot's source and then all its snapshots from the newest, as far as
// they are on a disk and granted to this node. Snapshots of snapshots come last. A deleted source may
// have been a snapshot of any relative.
func (f *follower) examineLine(snapshot block.VolumeID, disk block.DiskID) {
	view := f.view()
	l, newer := view.Lineage(snapshot)
	slices.Reverse(newer)
	line := slices.Concat([]block.VolumeID{l.Source}, newer, []block.VolumeID{snapshot}, l.Older)
	for _, id := range view.Relatives(snapshot) {
		if view.Volume(id).GetSnapshot() && (view.Volume(l.Source) == nil || mayBeInChainOf(view, id, l.Source)) {
			line = append(line, id)
		}
	}
	wanted := map[block.VolumeID]bool{}
	for _, id := range f.granted(disk.String()) {
		wanted[id] = true
	}
	var ordered []block.VolumeID
	for _, id := range line {
		if wanted[id] {
			ordered = append(ordered, id)
			delete(wanted, id) // only its first position counts
		}
	}
	f.examine(ordered)
	f.check(disk, slices.DeleteFunc(slices.Clone(ordered), func(id block.VolumeID) bool { return !view.Volume(id).GetSnapshot() }))
}
