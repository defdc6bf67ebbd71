package schedule

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/targets"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// stallTimeout ends an attempt that makes no progress, to free its turn.
	stallTimeout = 15 * time.Minute
	// attemptsPerJob is how often a backup is resumed from one snapshot, once it is overdue. A
	// snapshot that cannot be read must not block the schedule for ever.
	attemptsPerJob = 10

	maxMessage    = 1000 // bytes of an error in the replicated state
	maxNamePrefix = 96   // bytes of a volume's name in that of a snapshot
)

var errStalled = fmt.Errorf("%w: the job made no progress for 15 minutes", block.ErrUnavailable)

// attempt is one try at the scheduled job of a volume.
type attempt struct {
	*Config
	kind     metapb.ScheduleKind
	vol      *metapb.Volume // as of the last step
	progress func()
	abandon  bool // the job's snapshot is of no use to a later attempt
	read     bool // the target was open, so the snapshot may be what fails
}

// attempt begins or resumes a job and commits its outcome, unless ctx ends first.
func (c *Config) attempt(ctx context.Context, kind metapb.ScheduleKind, vol *metapb.Volume) {
	a := &attempt{Config: c, kind: kind, vol: vol}
	err := watched(ctx, func(ctx context.Context, progress func()) error {
		a.progress = progress
		if kind == backups {
			return a.backUp(ctx)
		}
		if _, err := a.snapshot(ctx); err != nil {
			return err
		}
		return a.finish(ctx, &metapb.ScheduleCommand_Finish{})
	})
	if err == nil || ctx.Err() != nil || volumeOf(c.View(), vol.GetId()) == nil {
		return
	}
	c.Log.Warn("a scheduled "+kind.Text()+" failed; will retry", "volume_id", vol.GetId(), "err", err)
	attempts := a.state().GetFailure().GetAttempts() + 1
	hopeless := a.read && attempts%attemptsPerJob == 0 && a.state().Overdue(c.Clock())
	fail := &metapb.ScheduleCommand_Fail{Message: message(err), Abandon: a.abandon || hopeless}
	if err := a.commit(ctx, &metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Fail_{Fail: fail}}); err != nil {
		c.Log.Warn("cannot record that a scheduled "+kind.Text()+" failed", "volume_id", vol.GetId(), "err", err)
	}
}

// watched runs work, and cancels it when it has not called progress for stallTimeout.
func watched(ctx context.Context, work func(ctx context.Context, progress func()) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(stallTimeout, func() { cancel(errStalled) })
	defer watchdog.Stop()
	err := work(ctx, func() { watchdog.Reset(stallTimeout) })
	if err != nil && errors.Is(context.Cause(ctx), errStalled) {
		return fmt.Errorf("%w: %v", errStalled, err)
	}
	return err
}

func (a *attempt) state() *metapb.ScheduleState { return a.vol.GetSchedules().Of(a.kind) }

func (a *attempt) commit(ctx context.Context, c *metapb.ScheduleCommand) error {
	c.VolumeId, c.Kind = a.vol.GetId(), a.kind
	vol, err := a.Metadata.CommitSchedule(ctx, c)
	if err == nil {
		a.vol = vol
	}
	return err
}

// snapshot begins a job unless one is running, and returns its snapshot when that is ready.
func (a *attempt) snapshot(ctx context.Context) (*metapb.Volume, error) {
	begin := &metapb.ScheduleCommand_Begin{Name: a.snapshotName(), SnapshotId: block.NewUUID().String()}
	if err := a.commit(ctx, &metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Begin_{Begin: begin}}); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, stallTimeout-time.Second)
	defer cancel()
	snapshot, err := a.Metadata.AwaitSnapshot(ctx, a.state().GetRunning().GetSnapshotId())
	a.abandon = err != nil // while it is pending, its volume can be neither resized nor deleted
	a.progress()
	return snapshot, err
}

// snapshotName returns a name such as db-snapshot-20260102-030405, in UTC.
func (a *attempt) snapshotName() string {
	suffix := "-" + a.kind.Text() + a.Clock().UTC().Format("-20060102-150405")
	if name := a.vol.GetName(); len(name) <= maxNamePrefix && a.View().VolumeByName(name+suffix) == nil {
		return name + suffix
	}
	return a.vol.GetId() + suffix
}

func (a *attempt) backUp(ctx context.Context) error {
	// The target comes first: while it is broken, no snapshot holds space in vain.
	name := a.state().GetTarget()
	target, repository, err := a.open(ctx, name, backup.OpenOrCreate)
	if err != nil {
		return err
	}
	snapshot, err := a.snapshot(ctx)
	if err != nil {
		return err
	}
	a.read = true
	made, err := a.Transfers.BackUp(ctx, repository, snapshot, a.progress)
	if err != nil {
		return fmt.Errorf("target %q: %w", name, err)
	}
	a.Log.Info("a scheduled backup finished", "volume_id", a.vol.GetId(), "target", name, "backup_id", made.ID, "read", made.Read, "uploaded", made.Uploaded)
	finish := &metapb.ScheduleCommand_Finish{BackupId: made.ID}
	if err := a.expireBackups(ctx, repository, target.MinAge, made); err != nil {
		a.Log.Warn("cannot delete expired backups", "volume_id", a.vol.GetId(), "target", name, "err", err)
		finish.RetentionProblem = message(err)
	}
	return a.finish(ctx, finish)
}

// open opens a target as the file defines it now.
func (c *Config) open(ctx context.Context, name string, how func(context.Context, backup.Target) (*backup.Repository, error)) (targets.Target, *backup.Repository, error) {
	set, err := c.Targets()
	if err != nil {
		return targets.Target{}, nil, err
	}
	target, err := set.Get(name)
	if err != nil {
		return target, nil, err
	}
	repository, err := how(ctx, target.Target)
	if err != nil {
		return target, nil, fmt.Errorf("target %q: %w", name, err)
	}
	return target, repository, nil
}

func (a *attempt) finish(ctx context.Context, f *metapb.ScheduleCommand_Finish) error {
	job := a.state().GetRunning()
	f.SnapshotId, f.Next = job.GetSnapshotId(), nextTiming(a.state().GetTiming(), job)
	return a.commit(ctx, &metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Finish_{Finish: f}})
}

// message returns an error as one line that the replicated state accepts.
func message(err error) string {
	text := strings.Join(strings.Fields(err.Error()), " ")
	return strings.ToValidUTF8(text[:min(len(text), maxMessage)], "")
}
