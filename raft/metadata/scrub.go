package metadata

import (
	"cmp"
	"fmt"
	"iter"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ownIntegrity returns the integrity record of a volume that is not stored yet, creating it if
// needed.
func (v *volume) ownIntegrity() *metapb.VolumeIntegrity {
	v.Integrity = cmp.Or(v.Integrity, &metapb.VolumeIntegrity{})
	return v.Integrity
}

// annotated is like changed, but keeps the version. Only the integrity record may be modified.
func (v *volume) annotated() *volume {
	next := v.changed()
	next.Version = v.Version
	return next
}

// setComplete records whether all data of a new volume has checksums, if its policy wants any.
func (d *draft) setComplete(v *volume, complete bool) {
	if complete = complete && d.rules.keepsChecksums() && v.Policy.WantsChecksums(); complete != v.Integrity.GetComplete() {
		v.ownIntegrity().Complete = complete
	}
}

// switchChecksums follows a change of the policy's checksums. Without them no scrub could clear a
// record of damage, so that goes too.
func (d *draft) switchChecksums(v *volume) {
	if v.Integrity.GetRunning() != nil {
		d.emitCancelled(v, "its checksums were turned off")
	}
	v.Integrity = &metapb.VolumeIntegrity{Scrubs: v.Integrity.GetScrubs(), Last: v.Integrity.GetLast()}
	if v.Policy.WantsChecksums() {
		v.Integrity.EnabledAt = d.time
	}
}

// startScrub raises the version, so that the primary of a volume without extent groups cannot
// allocate one before it has read that its checksums count as complete.
func (d *draft) startScrub(c *metapb.StartScrub) (*metapb.Volume, error) {
	v, err := d.find(c.VolumeId)
	if err != nil {
		return nil, err
	}
	kind := kindOf(v.Volume)
	switch running := v.Integrity.GetRunning(); {
	case v.closed():
		return nil, v.recovered()
	case v.reverting():
		return nil, v.reverted()
	case v.pending():
		return nil, fmt.Errorf("%w: %s %q is still being created from volume %q: scrub it when that has finished", block.ErrPrecondition, kind, v.Name, v.Source.VolumeName)
	case !v.Policy.WantsChecksums():
		return nil, fmt.Errorf("%w: %s %q has no checksums, so it cannot be scrubbed: turn them on with `gabion volume set %s --checksums=true`",
			block.ErrPrecondition, kind, v.Name, v.Id)
	case running != nil && c.Manual && !running.Manual && v.Snapshot && d.rules.logsSnapshots():
		d.emitCancelled(v, "an operator asked for one that also reads the shared blocks")
	case running != nil && c.Manual && !running.Manual:
		next := v.annotated()
		next.Integrity.Running.Manual = true
		return d.store(next), nil
	case running != nil:
		return v.Volume, nil
	}
	next := v.changed()
	state := next.ownIntegrity()
	state.Scrubs, state.CancelledAt = state.Scrubs+1, 0
	state.Running = &metapb.Scrub{Id: state.Scrubs, Manual: c.Manual, StartedAt: d.time, BytesTotal: d.allocatedBelow(v, v.Size)}
	if v.extentGroups.Len() == 0 {
		d.finishScrub(next)
	} else {
		d.emitVolume(ScrubStarted, v, v.grant.GetNode(), "scrub %d of %s %q started", state.Scrubs, kind, v.Name)
	}
	return d.store(next), nil
}

func (d *draft) cancelScrub(c *metapb.CancelScrub) error {
	v, err := d.find(c.VolumeId)
	if err != nil || !v.scrubs(c.Id) {
		return err
	}
	if err := checkText("the reason for cancelling a scrub", c.Why); err != nil {
		return err
	}
	d.emitCancelled(v, c.Why)
	next := v.changed()
	next.Integrity.Running, next.Integrity.CancelledAt = nil, d.time
	d.store(next)
	return nil
}

func (d *draft) emitCancelled(v *volume, why string) {
	if why != "" {
		why = ", because " + why
	}
	d.emitVolume(ScrubCancelled, v, v.grant.GetNode(), "scrub %d of %s %q was cancelled%s", v.Integrity.Running.Id, kindOf(v.Volume), v.Name, why)
}

// scrubs reports whether the scrub with this id is running.
func (v *volume) scrubs(id uint64) bool { return id != 0 && v.Integrity.GetRunning().GetId() == id }

// reportScrub keeps the version, so that reports never make the primary's fenced commands stale.
func (d *draft) reportScrub(c *metapb.ReportScrubRequest) error {
	v, err := d.find(c.VolumeId)
	if err != nil {
		return err
	}
	if err := v.checkFence(&metapb.Fence{Generation: c.Generation, Version: v.Version}); err != nil {
		return err
	}
	if err := checkScrub(c.Scrub); err != nil {
		return fmt.Errorf("volume %q: %w", v.Name, err)
	}
	old := v.Integrity.GetRunning()
	if !v.scrubs(c.Scrub.Id) || !c.Done && c.Scrub.Offset < old.Offset { // ended, or overtaken by a later report
		return nil
	}
	s := proto.CloneOf(c.Scrub)
	s.Damaged = s.Damaged[:min(len(s.Damaged), metapb.MaxDamagedRanges)]
	s.Partial, s.Manual, s.StartedAt, s.FinishedAt = s.Partial || old.Partial, old.Manual, old.StartedAt, 0
	s.BytesDone, s.BytesTotal = d.allocatedBelow(v, s.Offset), d.allocatedBelow(v, v.Size)
	if !c.Done && proto.Equal(s, old) {
		return nil
	}
	next := v.annotated()
	next.Integrity.Running = s
	if s.Lost > old.Lost || s.Conflicts > old.Conflicts {
		d.recordDamage(next, describeDamage(s))
	}
	if c.Done {
		d.finishScrub(next)
	}
	d.store(next)
	return nil
}

func checkScrub(s *metapb.Scrub) error {
	if s == nil {
		return fmt.Errorf("%w: the report has no scrub", block.ErrInvalid)
	}
	least := min(s.Offset, s.Checked, s.Repaired, s.Proven, s.Lost, s.Conflicts)
	for _, r := range s.Damaged {
		least = min(least, r.GetOffset(), r.GetLength())
	}
	if least < 0 {
		return fmt.Errorf("%w: scrub %d has a negative count or range", block.ErrInvalid, s.Id)
	}
	return nil
}

func describeDamage(s *metapb.Scrub) string {
	text := fmt.Sprintf("scrub %d found lost blocks: %d, conflicting blocks: %d", s.Id, s.Lost, s.Conflicts)
	if len(s.Damaged) > 0 {
		text += fmt.Sprintf(", first in the %d bytes at offset %d", s.Damaged[0].GetLength(), s.Damaged[0].GetOffset())
	}
	return text
}

// finishScrub makes the running scrub the last one. It clears only damage from before it began,
// because it may have passed a range before the damage there was reported.
func (d *draft) finishScrub(v *volume) {
	state := v.Integrity
	s := state.Running
	s.FinishedAt, s.BytesDone = d.time, s.BytesTotal
	state.Running, state.Last = nil, s
	how := "finished"
	if s.Partial {
		state.Partials++
		how = "finished without comparing all replicas"
	} else {
		state.Complete, state.Partials = true, 0
		if !s.FoundDamage() && state.Damage.GetScrub() < s.Id {
			state.Damage = nil
		}
	}
	d.emitVolume(ScrubFinished, v, v.grant.GetNode(), "scrub %d of %s %q %s: %d bytes checked; blocks repaired: %d, lost: %d, conflicting: %d",
		s.Id, kindOf(v.Volume), v.Name, how, s.Checked, s.Repaired, s.Lost, s.Conflicts)
}

func (d *draft) recordDamage(v *volume, message string) {
	state := v.ownIntegrity()
	state.Damage = &metapb.Damage{FoundAt: d.time, Scrub: state.Scrubs, Message: message}
}

// ReportsDamage reports whether an event says that a volume has lost or conflicting blocks.
func ReportsDamage(e *metapb.Event) bool {
	return e.GetType() == BlocksLost || e.GetType() == ReplicasDisagree
}

// noteDamage records the damage that a primary's event reports, if any.
func (d *draft) noteDamage(e *metapb.Event) {
	if !ReportsDamage(e) || !d.rules.keepsChecksums() {
		return
	}
	if v, err := d.find(e.VolumeId); err == nil && v.Policy.WantsChecksums() {
		next := v.annotated()
		d.recordDamage(next, e.Message)
		d.store(next)
	}
}

// allocatedBelow returns the bytes of a volume's allocated extent groups below an offset.
func (v *View) allocatedBelow(vol *volume, offset int64) (bytes int64) {
	size, end := v.Geometry().GroupSize(), min(offset, vol.Size)
	for index := range entries(vol.extentGroups) {
		left := end - int64(index)*size
		if left <= 0 {
			break
		}
		bytes += min(left, size)
	}
	return bytes
}

// Scrubbable yields the finished volumes and snapshots whose policy wants checksums, by id.
func (v *View) Scrubbable() iter.Seq2[block.VolumeID, *metapb.Volume] {
	return func(yield func(block.VolumeID, *metapb.Volume) bool) {
		for id, vol := range entries(v.volumes) {
			if !vol.pending() && !vol.closed() && vol.Policy.WantsChecksums() && !yield(id, vol.Volume) {
				return
			}
		}
	}
}

// Moving reports whether a volume has a move that is not paused.
func (v *View) Moving(id block.VolumeID) bool { return v.activeMove(v.lookup(id)) != nil }

func checkIntegrity(v *View, vol *volume) error {
	state := vol.Integrity
	running := state.GetRunning()
	switch {
	case !vol.Policy.WantsChecksums() && (state.GetComplete() || running != nil || state.GetDamage() != nil):
		return broken("volume %q has no checksums, but its integrity record is %v", vol.Name, state)
	case running != nil && (running.Id != state.Scrubs || running.Id <= state.Last.GetId() || vol.pending() || vol.extentGroups.Len() == 0):
		return broken("volume %q cannot be running scrub %d of %d", vol.Name, running.Id, state.Scrubs)
	case max(state.GetLast().GetId(), state.GetDamage().GetScrub()) > state.GetScrubs():
		return broken("the integrity record of volume %q names a scrub that has not started: %v", vol.Name, state)
	}
	for _, s := range []*metapb.Scrub{running, state.GetLast()} {
		if s != nil && (checkScrub(s) != nil || len(s.Damaged) > metapb.MaxDamagedRanges || s.BytesDone > s.BytesTotal) {
			return broken("volume %q has the malformed scrub %v", vol.Name, s)
		}
	}
	return nil
}
