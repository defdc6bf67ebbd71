package metadata

import (
	"cmp"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// standbyApplied is the type of the event for a complete round; see STANDBY.md.
const standbyApplied = "StandbyApplied"

// The limits of the time between two searches for a new backup.
const minStandbyInterval, maxStandbyInterval = time.Second, 24 * time.Hour

// maxStandbyBackup limits the id of a round's backup, which is part of its snapshot's name.
const maxStandbyBackup = 64

func checkNewStandby(l *metapb.Load) error {
	s := l.Standby
	if !proto.Equal(l, &metapb.Load{Target: l.Target, Standby: &metapb.Standby{SourceId: s.SourceId, SourceName: s.SourceName, Interval: s.Interval}}) {
		return fmt.Errorf("%w: a new standby has a target, a source and an interval, and no other field", block.ErrInvalid)
	}
	if interval := time.Duration(s.Interval); interval < minStandbyInterval || interval > maxStandbyInterval {
		return fmt.Errorf("%w: the interval of a standby must be from 1s to 24h, not %v", block.ErrInvalid, interval)
	}
	return cmp.Or(metapb.ValidateBackupTarget(l.Target), checkName("source's id", s.SourceId, maxName, control), ValidateName(s.SourceName))
}

// roundWrites reports whether a standby's loader may change the volume.
func roundWrites(s *metapb.Standby) bool { return s.Applying != nil && s.Applying.SnapshotId == "" }

// updateStandby applies a command, whose sender is entitled to it, to a standby.
func (d *draft) updateStandby(v *volume, c *metapb.UpdateLoadRequest) (*metapb.Volume, error) {
	var err error
	switch next := v.annotated(); c.Step {
	case metapb.UpdateLoadRequest_BEGIN:
		next.Load.Loader = c.Loader
		d.storeLoad(v, next)
	case metapb.UpdateLoadRequest_FAIL:
		err = d.failStandby(v, c.Failure)
	case metapb.UpdateLoadRequest_ROUND:
		err = d.beginRound(v, c.Round)
	case metapb.UpdateLoadRequest_SNAPSHOT:
		err = d.snapshotRound(v, c)
	case metapb.UpdateLoadRequest_COMMIT:
		err = d.commitRound(v, c.SnapshotId)
	case metapb.UpdateLoadRequest_STOP:
		err = d.stopStandby(v)
	case metapb.UpdateLoadRequest_PROMOTE:
		err = d.promote(v)
	case metapb.UpdateLoadRequest_RELEASE:
		l := next.Load
		l.Finished, l.Suspended, l.Failure, l.Standby.Applied, l.Standby.Applying = true, false, "", nil, nil
		d.emitVolume(LoadFinished, next, "", "standby %q was released as it is, although it may be a mix of two backups", v.Name)
		d.store(next)
	default:
		err = fmt.Errorf("%w: volume %q is a standby, which only `gabion standby promote %s` finishes", block.ErrInvalid, v.Name, v.Id)
	}
	return d.Volume(v.id), err
}

// storeLoad stores an annotated volume unless its load is unchanged, and returns the current one.
func (d *draft) storeLoad(old, next *volume) *volume {
	if proto.Equal(old.Load, next.Load) {
		return old
	}
	d.store(next)
	return next
}

func (d *draft) failStandby(v *volume, failure string) error {
	next := v.annotated()
	next.Load.Failure = failure
	if d.storeLoad(v, next) == v || failure == "" {
		return nil
	}
	d.emitVolume(LoadFailed, next, "", "standby %q cannot follow its source: %s", v.Name, failure)
	return checkName("reason for the failure", failure, MaxLoadFailure, control)
}

func (d *draft) beginRound(v *volume, r *metapb.StandbyRound) error {
	if err := cmp.Or(checkName("backup's name", r.GetBackup(), maxStandbyBackup, control), block.ValidateSize(r.GetSize())); err != nil {
		return fmt.Errorf("standby %q: %w", v.Name, err)
	}
	next := v.annotated()
	s := next.Load.Standby
	if s.Applied != nil && !mayFollow(r, s.Applied) {
		return fmt.Errorf("%w: standby %q has backup %s, and backup %s is not newer", block.ErrPrecondition, v.Name, s.Applied.Backup, r.Backup)
	}
	untouched := s.Applying == nil || s.Applying.Incremental && s.Applying.Backup == r.Backup
	s.Applying = &metapb.StandbyRound{
		Backup: r.Backup, TakenAt: r.TakenAt, Position: proto.CloneOf(r.Position), Size: r.Size, CacheEpoch: v.CacheEpoch,
		Incremental: untouched && s.Applied.GetCacheEpoch() == v.CacheEpoch && v.Integrity.GetDamage() == nil,
	}
	if v = d.pruneRounds(d.storeLoad(v, next)); r.Size <= v.WantedSize {
		return nil
	}
	_, err := d.grow(v, r.Size)
	return err
}

// mayFollow reports whether a round's backup can be newer than the applied one. If only the new one
// has a position, the decision needs the records in the target, and is left to the leader.
func mayFollow(r, applied *metapb.StandbyRound) bool {
	if r.Position != nil {
		return r.Position.Compare(applied.Position) > 0
	}
	return r.TakenAt > applied.TakenAt
}

func (d *draft) snapshotRound(v *volume, c *metapb.UpdateLoadRequest) error {
	next := v.annotated()
	s := next.Load.Standby
	r := s.Applying
	switch {
	case r == nil || r.Backup != c.Round.GetBackup() || r.SnapshotId != "" && r.SnapshotId != c.SnapshotId:
		return fmt.Errorf("%w: standby %q is not applying backup %.80q", block.ErrPrecondition, v.Name, c.Round.GetBackup())
	case r.SnapshotId != "":
		return nil
	case c.CacheEpoch != v.CacheEpoch || r.CacheEpoch != v.CacheEpoch:
		return v.loadLost(min(c.CacheEpoch, r.CacheEpoch))
	case len(v.attachments) > 0 || v.Size != v.WantedSize:
		return fmt.Errorf("%w: standby %q is still attached or growing", block.ErrInUse, v.Name)
	}
	r.SnapshotId, r.SnapshotName = c.SnapshotId, v.Name+"-"+r.Backup
	if len(r.SnapshotName) > maxName || d.VolumeByName(r.SnapshotName) != nil {
		r.SnapshotName = "standby-" + c.SnapshotId + "-" + r.Backup
	}
	d.store(next)
	d.routine = true
	return d.createSnapshot(v, r.SnapshotId, r.SnapshotName, nil, nil)
}

func (d *draft) commitRound(v *volume, snapshotID string) error {
	next := v.annotated()
	s := next.Load.Standby
	if _, err := d.findFinished(snapshotID); err != nil || snapshotID == s.Applied.GetSnapshotId() {
		return err
	}
	switch {
	case snapshotID != s.Applying.GetSnapshotId():
		return fmt.Errorf("%w: snapshot %s belongs to no round of standby %q", block.ErrPrecondition, snapshotID, v.Name)
	case s.Applying.CacheEpoch != v.CacheEpoch:
		return v.loadLost(s.Applying.CacheEpoch)
	}
	s.Applied, s.Applying, next.Load.Failure = s.Applying, nil, ""
	d.emitVolume(standbyApplied, next, "", "standby %q applied backup %s of %s", v.Name, s.Applied.Backup, time.Unix(0, s.Applied.TakenAt).UTC().Format(time.RFC3339))
	d.pruneRounds(d.storeLoad(v, next))
	return nil
}

func (d *draft) stopStandby(v *volume) error {
	next := v.annotated()
	s := next.Load.Standby
	if s.Applied == nil {
		return fmt.Errorf("%w: standby %q has not applied a whole backup yet: wait until `gabion standby list` shows one, or delete the volume",
			block.ErrPrecondition, v.Name)
	}
	s.Stopped, next.Load.Loader = true, ""
	if s.Applying != nil {
		s.Applying.SnapshotId, s.Applying.SnapshotName = "", ""
	}
	d.pruneRounds(d.storeLoad(v, next))
	return nil
}

func (d *draft) promote(v *volume) error {
	s := v.Standby()
	if !s.Stopped || len(v.attachments) > 0 {
		return fmt.Errorf("%w: standby %q is still following: run `gabion standby promote %s`", block.ErrPrecondition, v.Name, v.Id)
	}
	next := v.annotated()
	next.Load.Finished, next.Load.Failure, next.Load.Standby.Applying = true, "", nil
	d.emitVolume(LoadFinished, next, "", "standby %q was promoted with backup %s", v.Name, s.Applied.Backup)
	d.store(next)
	if v.RevertsTo() == "" {
		return nil
	}
	snapshot, err := d.find(s.Applied.SnapshotId)
	if err != nil {
		return err
	}
	d.addProvisioned(next.Volume, snapshot.Size-next.WantedSize)
	next.WantedSize = snapshot.Size // the revert discards the images that an incomplete round has grown
	_, err = d.revertVolume(&metapb.RevertVolume{VolumeId: v.Id, SnapshotId: snapshot.Id, Version: v.Version})
	return err
}

// pruneRounds deletes the snapshots that a standby no longer needs, and returns it afterwards.
func (d *draft) pruneRounds(v *volume) *volume {
	d.deleteRounds(v, v.Standby().Applied.GetSnapshotId())
	v, _ = d.volumes.Get(v.id)
	return v
}

// deleteRounds deletes a standby's snapshots, except one and those that are in use.
func (d *draft) deleteRounds(v *volume, except string) {
	d.routine = true
	for _, s := range d.snapshotsOf(v) {
		s, _ = d.volumes.Get(s.id) // an earlier deletion may have changed its family
		if s.Source.VolumeId == v.Id && s.Id != except && len(s.attachments)+len(s.PendingClones) == 0 {
			d.remove(s)
		}
	}
	d.routine = false
}

// checkNotApplied refuses to delete the snapshot that a standby needs for its promotion.
func (d *draft) checkNotApplied(v *volume) error {
	if !v.Snapshot {
		return nil
	}
	if source := d.sourceVolume(v); source.Standby().GetApplied().GetSnapshotId() == v.Id && !source.Load.Suspended {
		return fmt.Errorf("%w: snapshot %q holds the backup that standby %q has applied: promote or delete the standby first", block.ErrInUse, v.Name, source.Name)
	}
	return nil
}

// distrustApplied makes a standby forget its applied round if v is that round's snapshot, and may
// have lost data. A promotion that has begun still uses it.
func (d *draft) distrustApplied(v *volume) {
	if !v.Snapshot {
		return
	}
	source, err := d.find(v.Source.VolumeId)
	if err == nil && source.Standby().GetApplied().GetSnapshotId() == v.Id && !source.Standby().Stopped {
		next := source.annotated()
		next.Load.Standby.Applied = nil
		d.store(next)
	}
}

// isRoundEvent reports whether an event is an expected step of a standby's round.
func (d *draft) isRoundEvent(v *volume, eventType string) bool {
	switch eventType {
	case Attached, DetachRequested, Detached, PrimaryGranted, PrimaryOpened:
		return v.Standby() != nil
	case VolumeReady:
		return v.GetSnapshot() && d.sourceVolume(v).Standby() != nil
	}
	return false
}

func checkStandby(v *View, vol *volume) error {
	l, s := vol.Load, vol.Load.Standby
	if s.Stopped && (l.Loader != "" || s.Applied == nil && !l.Finished) {
		return broken("volume %q has the standby %v", vol.Name, l)
	}
	if l.Finished || l.Suspended {
		return nil
	}
	if id, _ := parseVolume(s.Applied.GetSnapshotId()); s.Applied != nil && (v.Volume(id) == nil || v.lookup(id).pending()) {
		return broken("standby %q lacks the snapshot of its applied backup", vol.Name)
	}
	if len(vol.attachments) > 0 && !roundWrites(s) {
		return broken("standby %q is attached outside a round", vol.Name)
	}
	return nil
}
