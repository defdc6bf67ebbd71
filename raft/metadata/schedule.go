package metadata

import (
	"cmp"
	"fmt"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The types of events that schedules emit. A scheduled snapshot that succeeds emits VolumeReady.
const (
	BackupFinished   = "BackupFinished"
	BackupFailed     = "BackupFailed"
	BackupMissed     = "BackupMissed"
	BackupLost       = "BackupLost"
	SnapshotFailed   = "SnapshotFailed"
	SnapshotMissed   = "SnapshotMissed"
	SnapshotOrphaned = "SnapshotOrphaned"
)

const (
	snapshotSchedule = metapb.ScheduleKind_SCHEDULE_SNAPSHOT
	backupSchedule   = metapb.ScheduleKind_SCHEDULE_BACKUP
)

// Scheduled yields the volumes that have a schedule, or still have the state of one, by id.
func (v *View) Scheduled() iter.Seq[*metapb.Volume] {
	return matching(v.volumes, func(vol *volume) bool {
		return !vol.Snapshot && !vol.deleted() && (vol.Schedules != nil ||
			v.Schedule(vol.Volume, snapshotSchedule).Schedule != "" || v.Schedule(vol.Volume, backupSchedule).Schedule != "")
	})
}

// Schedulable reports whether schedules may snapshot or back up a volume, and delete the older results.
func Schedulable(v *metapb.Volume) bool {
	return v != nil && v.Recovery == nil && v.Deletion == nil && !v.Loading() && !v.Filling() && !v.GetRevert().GetPending() && !v.GetSource().GetPending()
}

// applySchedule keeps the volume's version, so that outcomes never make a primary's fenced commands
// stale. Only the snapshot of a new job raises it, like any other.
func (d *draft) applySchedule(c *metapb.ScheduleCommand) (*metapb.Volume, error) {
	if c.GetTick() != nil {
		d.tick()
		return nil, nil
	}
	v, err := d.find(c.VolumeId)
	switch {
	case err != nil:
		return nil, err
	case c.GetOrphan() != nil:
		return nil, d.orphanSnapshot(v)
	case c.GetExpire() != nil:
		return nil, d.expireSnapshot(v)
	case c.Kind != snapshotSchedule && c.Kind != backupSchedule, c.Step == nil, v.Snapshot:
		return nil, fmt.Errorf("%w: the command is no step of a schedule of volume %q", block.ErrInvalid, v.Name)
	case !Schedulable(v.Volume) && (!d.rules.reclaimsSnapshots() || v.closed() || !c.GetFail().GetAbandon()):
		return nil, fmt.Errorf("%w: the schedules of volume %q wait until it can be used", block.ErrPrecondition, v.Name)
	case c.GetPlan() == nil && v.Schedules.Of(c.Kind).GetTiming() == nil:
		return nil, fmt.Errorf("%w: volume %q has no %s schedule", block.ErrPrecondition, v.Name, c.Kind.Text())
	}
	state := proto.CloneOf(cmp.Or(v.Schedules.Of(c.Kind), &metapb.ScheduleState{}))
	switch step := c.Step.(type) {
	case *metapb.ScheduleCommand_Plan_:
		state, err = d.planSchedule(v, c.Kind, state, step.Plan.GetTiming())
	case *metapb.ScheduleCommand_Begin_:
		err = d.beginJob(v, c.Kind, state, step.Begin)
	case *metapb.ScheduleCommand_Finish_:
		err = d.finishJob(v, c.Kind, state, step.Finish)
	case *metapb.ScheduleCommand_Fail_:
		err = d.failJob(v, c.Kind, state, step.Fail)
	case *metapb.ScheduleCommand_Miss_:
		d.missJob(v, c.Kind, state)
	case *metapb.ScheduleCommand_Replace_:
		err = d.replaceBackup(v, state, step.Replace)
	}
	if err != nil || proto.Equal(state, v.Schedules.Of(c.Kind)) {
		return v.Volume, err
	}
	v, _ = d.volumes.Get(v.id) // beginJob and finishJob change it
	next := v.annotated()
	next.setSchedule(c.Kind, state)
	return d.store(next), nil
}

// setSchedule replaces or removes a state in a volume that is not stored yet.
func (v *volume) setSchedule(kind metapb.ScheduleKind, state *metapb.ScheduleState) {
	s := &metapb.Schedules{Snapshot: v.Schedules.GetSnapshot(), Backup: state}
	if kind == snapshotSchedule {
		s = &metapb.Schedules{Snapshot: state, Backup: v.Schedules.GetBackup()}
	}
	if v.Schedules = s; s.Snapshot == nil && s.Backup == nil {
		v.Schedules = nil
	}
}

func (d *draft) planSchedule(v *volume, kind metapb.ScheduleKind, state *metapb.ScheduleState, timing *metapb.ScheduleTiming) (*metapb.ScheduleState, error) {
	p := d.Schedule(v.Volume, kind)
	if timing.GetSchedule() != p.Schedule {
		return nil, fmt.Errorf("%w: the %s schedule of volume %q has changed", block.ErrPrecondition, kind.Text(), v.Name)
	}
	if p.Schedule == "" {
		return nil, nil
	}
	// A change of origin must not postpone a job that is due.
	keepsTiming := !p.Planned(state) && state.Timing.GetSchedule() == p.Schedule && state.Target == p.Target
	state = withTarget(state, p.Target)
	if state.AdoptedBy != p.From.GetCreatedAt() {
		state.AdoptedBy = 0
	}
	if !keepsTiming {
		state.Timing, state.Missed = proto.CloneOf(timing), false
	}
	if state.Origin = p.From.Origin(); p.From != nil {
		state.RetentionSuspended = p.From.RetentionSuspended
	}
	return state, nil
}

// withTarget forgets the jobs of another target, since the new one has no base for an incremental
// backup. state may be nil.
func withTarget(state *metapb.ScheduleState, target string) *metapb.ScheduleState {
	if state != nil && state.Target == target {
		return state
	}
	return &metapb.ScheduleState{Target: target, Failures: state.GetFailures(), RetentionSuspended: state.GetRetentionSuspended()}
}

func (d *draft) beginJob(v *volume, kind metapb.ScheduleKind, state *metapb.ScheduleState, c *metapb.ScheduleCommand_Begin) error {
	if state.Running != nil {
		return nil
	}
	d.routine = kind == backupSchedule
	if c.GetGroup() != nil {
		return d.beginGroupJobs(v, kind, state, c.Group)
	}
	if err := d.createSnapshot(v, c.GetSnapshotId(), c.GetName(), c.GetFlush(), nil); err != nil {
		return err
	}
	state.Running = d.jobOf(kind, c.SnapshotId)
	return nil
}

// jobOf marks a new snapshot as made by a schedule, and returns its job.
func (d *draft) jobOf(kind metapb.ScheduleKind, snapshot string) *metapb.ScheduledJob {
	made := d.lookupText(snapshot).annotated()
	if made.Schedules = (&metapb.Schedules{MadeBy: kind}); kind == backupSchedule {
		d.joinSeries(made, scheduledSeries)
	}
	d.store(made)
	return &metapb.ScheduledJob{Name: made.Name, SnapshotId: snapshot, StartedAt: d.time}
}

// beginGroupJobs creates a group snapshot, and begins a job for each source. state is that of the
// source v, whose job is due. Sources with the same schedule adopt its timing, or else each of them
// would begin another group.
func (d *draft) beginGroupJobs(v *volume, kind metapb.ScheduleKind, state *metapb.ScheduleState, c *metapb.CreateGroup) error {
	if d.groupMembers(c.Name) != nil { // createGroup would return a user's group, which must never expire
		return fmt.Errorf("%w: the name %q is taken", block.ErrExists, c.Name)
	}
	if _, err := d.createGroup(c); err != nil {
		return err
	}
	for _, m := range c.Members {
		job := d.jobOf(kind, m.SnapshotId)
		if m.SourceId == v.Id {
			state.Running = job
			continue
		}
		other := d.lookupText(m.SourceId).annotated()
		own := other.Schedules.Of(kind)
		if own.GetTiming() == nil || own.Running != nil {
			return fmt.Errorf("%w: the %s schedule of volume %q, which is in the same group, is busy or has changed", block.ErrPrecondition, kind.Text(), other.Name)
		}
		if own.Running = job; own.Timing.Schedule == state.Timing.Schedule {
			own.Timing = proto.CloneOf(state.Timing)
		}
		d.store(other)
	}
	if state.Running == nil {
		return fmt.Errorf("%w: group snapshot %q omits volume %q, whose job it is", block.ErrInvalid, c.Name, v.Name)
	}
	return nil
}

func (d *draft) finishJob(v *volume, kind metapb.ScheduleKind, state *metapb.ScheduleState, c *metapb.ScheduleCommand_Finish) error {
	job := state.Running
	if job == nil || job.SnapshotId != c.GetSnapshotId() {
		return fmt.Errorf("%w: the scheduled %s of volume %q is no longer running", block.ErrPrecondition, kind.Text(), v.Name)
	}
	job.FinishedAt, job.BackupId = d.time, c.BackupId
	if s := d.lookupText(job.SnapshotId); s.ServesAsBaseline() { // it expires now, so the job remembers its group
		d.adoptBaseline(s)
		job.GroupId, job.GroupOmitted = s.group().GetId(), s.group().GetOmitted()
	}
	state.Running, state.Last, state.Failure, state.RetentionProblem, state.LostBackupId = nil, job, nil, c.RetentionProblem, ""
	if c.Next.GetSchedule() == state.Timing.Schedule { // otherwise it was planned again meanwhile
		state.Timing, state.Missed = proto.CloneOf(c.Next), false
	}
	if kind == backupSchedule {
		d.emitVolume(BackupFinished, v, "", "backup %s of volume %q was stored in target %q", job.BackupId, v.Name, state.Target)
	}
	return checkText("a finished job", c.RetentionProblem, c.BackupId)
}

// failJob emits one event for a series of failures, so that retries do not displace other events.
func (d *draft) failJob(v *volume, kind metapb.ScheduleKind, state *metapb.ScheduleState, c *metapb.ScheduleCommand_Fail) error {
	if state.Failure == nil {
		d.emitVolume(eventOf(kind, SnapshotFailed, BackupFailed), v, "", "the scheduled %s of volume %q failed: %.600s", kind.Text(), v.Name, c.GetMessage())
	}
	state.Failure = &metapb.ScheduleFailure{At: d.time, Message: c.GetMessage(), Attempts: state.Failure.GetAttempts() + 1}
	state.Failures++
	if c.GetAbandon() {
		state.Running = nil
	}
	return checkText("a failure of a schedule", c.GetMessage())
}

func (d *draft) missJob(v *volume, kind metapb.ScheduleKind, state *metapb.ScheduleState) {
	if state.Missed || !state.Overdue(time.Unix(0, d.time)) {
		return
	}
	state.Missed = true
	d.emitVolume(eventOf(kind, SnapshotMissed, BackupMissed), v, "", "volume %q missed its scheduled %s of %s",
		v.Name, kind.Text(), time.Unix(0, state.Timing.DueAt).UTC().Format(time.RFC3339))
}

// replaceBackup also ends the pause after a failure, whose cause may have been the lost repository.
func (d *draft) replaceBackup(v *volume, state *metapb.ScheduleState, c *metapb.ScheduleCommand_Replace) error {
	if state.Last.GetBackupId() != c.GetLastBackupId() || state.LostBackupId != "" || state.Target == "" || c.GetLostBackupId() == "" {
		return nil
	}
	state.LostBackupId, state.Failure = c.LostBackupId, nil
	d.emitVolume(BackupLost, v, "", "backup %.40s of volume %q is missing or damaged in target %q, so the volume is backed up again", c.LostBackupId, v.Name, state.Target)
	return checkText("a lost backup", c.LostBackupId)
}

func eventOf(kind metapb.ScheduleKind, ofSnapshot, ofBackup string) string {
	if kind == snapshotSchedule {
		return ofSnapshot
	}
	return ofBackup
}

// suspendRetention is for a volume that is not stored yet, and whose policy may be outdated.
func (v *volume) suspendRetention() {
	for _, kind := range metapb.ScheduleKinds() {
		if v.Policy.Schedule(kind).Schedule != "" {
			state := proto.CloneOf(cmp.Or(v.Schedules.Of(kind), &metapb.ScheduleState{}))
			state.RetentionSuspended = true
			v.setSchedule(kind, state)
		}
	}
}

// resumeRetention ends the suspension of the schedules whose number to keep a policy change names,
// even if the number stays the same.
func (d *draft) resumeRetention(id block.VolumeID, changes *metapb.Policy) {
	named := []uint32{changes.GetSnapshotKeep(), changes.GetBackupKeep()}

	for i, kind := range metapb.ScheduleKinds() {
		if v, _ := d.volumes.Get(id); named[i] != 0 && v.Schedules.Of(kind).GetRetentionSuspended() {
			next := v.annotated()
			next.Schedules.Of(kind).RetentionSuspended = false
			d.store(next)
		}
	}
}
