package metadata

import (
	"cmp"
	"fmt"
	"iter"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The types of events about deleted volumes; see UNDELETE.md.
const (
	volumeSoftDeleted = "VolumeSoftDeleted"
	volumeUndeleted   = "VolumeUndeleted"
	volumePurged      = "VolumePurged"
)

// deletedLabel comes between a deleted volume's former name and its id.
const deletedLabel = ".deleted-"

func (d *draft) applyUndo(c *metapb.UndoCommand) (*metapb.Volume, error) {
	switch k := c.Kind.(type) {
	case *metapb.UndoCommand_Undelete:
		return d.undelete(k.Undelete)
	case *metapb.UndoCommand_Purge:
		return nil, d.purge(k.Purge)
	case *metapb.UndoCommand_Rebind:
		return d.rebind(k.Rebind)
	case *metapb.UndoCommand_Assign:
		return d.assign(k.Assign)
	case *metapb.UndoCommand_RecordClaim:
		return d.recordClaim(k.RecordClaim)
	case *metapb.UndoCommand_Overwrite:
		return d.beginOverwrite(k.Overwrite)
	case *metapb.UndoCommand_Reclaim:
		return nil, d.reclaim(k.Reclaim)
	case *metapb.UndoCommand_Release:
		return d.release(k.Release)
	}
	return nil, fmt.Errorf("%w: the undo command is empty", block.ErrInvalid)
}

func (v *volume) deleted() bool { return v.GetDeletion() != nil }

// deletion is a key in the index of deleted volumes.
type deletion struct {
	at     int64
	volume block.VolumeID
}

// Deleted yields the volumes that are deleted but not purged, the earliest deletion first.
func (v *View) Deleted() iter.Seq[*metapb.Volume] { return values(v.deleted) }

// retainable reports whether a volume has content that an undelete could bring back.
func (v *volume) retainable() bool {
	return !v.Snapshot && !v.Source.GetPending() && (!v.Loading() || v.overwriting() || v.Load.Live && v.Load.Suspended) && !v.discarding() && !v.closed()
}

// softDelete hides a volume that is not in use, and frees its name.
func (d *draft) softDelete(v *volume, purgeAt int64) error {
	next := v.changed()
	next.Deletion = &metapb.Deletion{Name: v.Name, DeletedAt: d.time, PurgeAt: purgeAt}
	next.Binding = metapb.Volume_BINDING_UNSPECIFIED
	if next.overwriting() { // the leader rolls it back
		next.Load.Permanent, next.Load.Failure = true, "the volume was deleted"
	}
	d.addProvisioned(v.Volume, -v.WantedSize)
	d.emitVolume(volumeSoftDeleted, v, v.grant.GetNode(), "volume %q was deleted, and can be undeleted until %s",
		v.Name, time.Unix(0, purgeAt).UTC().Format(time.RFC3339))
	return d.rename(next, d.freeName(v.Name, deletedLabel, v.Id))
}

// freeName returns a name with a label and an id appended. It shortens the id if that name is free.
func (v *View) freeName(name, label, id string) string {
	if short := withSuffix(name, label+id[:8]); v.VolumeByName(short) == nil {
		return short
	}
	return withSuffix(name, label+id)
}

// withSuffix appends to a name, which it shortens as needed.
func withSuffix(name, suffix string) string { return text.Truncate(name, maxName-len(suffix)) + suffix }

// rename stores a changed volume under a name.
func (d *draft) rename(v *volume, name string) error {
	if holder := d.VolumeByName(name); holder != nil && holder.Id != v.Id {
		return fmt.Errorf("%w: another %s is called %q", block.ErrExists, kindOf(holder), name)
	}
	d.names = d.names.Delete(v.Name).Set(name, v.id)
	v.Name = name
	d.store(v)
	return ValidateName(name)
}

func (d *draft) undelete(c *metapb.UndeleteVolumeRequest) (*metapb.Volume, error) {
	v, err := d.find(c.VolumeId)
	if err != nil {
		return nil, err
	}
	if !v.deleted() {
		return v.Volume, nil
	}
	next := v.changed()
	switch next.Deletion = nil; {
	case v.Claim == nil:
	case c.Name == "" && !v.ClaimState.GetTemporary():
		if err := d.await(next, v.Claim); err != nil {
			return nil, err
		}
	case d.rules.recordsClaims():
		next.loseClaim()
		next.ClaimState.Uid = "" // its PersistentVolume was deleted with it
	}
	if err := d.rename(next, cmp.Or(c.Name, v.Deletion.Name)); err != nil {
		return nil, err
	}
	d.addProvisioned(next.Volume, next.WantedSize)
	d.emitVolume(volumeUndeleted, next, v.grant.GetNode(), "volume %q was undeleted", next.Name)
	return next.Volume, nil
}

func (d *draft) purge(c *metapb.PurgeVolumeRequest) error {
	id, err := parseVolume(c.VolumeId)
	v, exists := d.volumes.Get(id)
	if !exists {
		return err
	}
	if !v.deleted() || v.Deletion.DeletedAt != c.DeletedAt {
		return fmt.Errorf("%w: volume %q is not deleted, or was deleted again since it was looked up", block.ErrStale, v.Name)
	}
	if d.time < v.Deletion.PurgeAt {
		d.emitVolume(volumePurged, v, "", "the deleted volume %q was purged before the end of its retention period", v.Deletion.Name)
	}
	snapshots := d.snapshotsOf(v)
	d.remove(v)
	for _, s := range snapshots {
		switch s = d.lookup(s.id); { // an earlier removal may have changed it
		case !s.automatic():
		case c.WithSnapshots && (len(s.attachments)+len(s.PendingClones) == 0 && !s.closed() || d.rules.reclaimsSnapshots() && s.unusedSnapshot()):
			d.removeAlone(s)
		case s.Schedules.GetMadeBy() == snapshotSchedule:
			orphan := s.annotated()
			orphan.Schedules.OrphanedAt = v.Deletion.DeletedAt
			d.store(orphan)
		}
	}
	return nil
}

// endStaleDeletion undeletes a changed volume if a newer layout record has it under a live name.
func (d *draft) endStaleDeletion(v *volume, name string) error {
	if !v.deleted() || strings.Contains(name, deletedLabel+v.Id[:8]) {
		return nil
	}
	if d.VolumeByName(name) != nil {
		name = d.freeName(name, ".", v.Id)
	}
	v.Deletion = nil
	err := d.rename(v, name)
	d.emitVolume(volumeUndeleted, v, "", "volume %q is not deleted: its disks show that it was undeleted", name)
	return err
}

// suspendDeletion keeps the cluster from purging or rebinding a changed volume whose record may be
// stale. Quorum recovery calls it.
func (v *volume) suspendDeletion() {
	if v.Binding = metapb.Volume_BINDING_UNSPECIFIED; v.deleted() {
		v.Deletion.PurgeAt = 0
	}
}

func checkDeletion(v *View, vol *volume) error {
	switch {
	case !vol.deleted() && vol.Binding == metapb.Volume_BINDING_UNSPECIFIED:
	case vol.Snapshot:
		return broken("snapshot %q is deleted or undeleted", vol.Name)
	case vol.deleted() && (len(vol.PendingClones) > 0 || vol.awaitsClaim()):
		return broken("the deleted volume %q is being cloned, or awaits its claim", vol.Name)
	}
	return nil
}
