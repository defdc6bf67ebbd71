package schedule

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

const (
	// attemptsPerJob is how often a backup is resumed from one snapshot, once it is overdue. A
	// snapshot that cannot be read must not block the schedule for ever.
	attemptsPerJob = 10

	maxMessage    = 1000 // bytes of an error in the replicated state
	maxNamePrefix = 96   // bytes of a volume's name in that of a snapshot
)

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
func (c *Config) attempt(ctx context.Context, kind metapb.ScheduleKind, vol *metapb.Volume) error {
	a := &attempt{Config: c, kind: kind, vol: vol}
	err := jobs.Watch(ctx, targetOf(kind, vol), func(ctx context.Context, progress func()) error {
		a.progress = progress
		if kind == backups {
			return a.backUp(ctx)
		}
		if _, err := a.snapshot(ctx); err != nil {
			return err
		}
		return a.finish(ctx, &metapb.ScheduleCommand_Finish{})
	})
	if err == nil || ctx.Err() != nil || jobs.VolumeOf(c.View(), vol.GetId()) == nil {
		return err
	}
	c.Log.Warn("a scheduled "+kind.Text()+" failed; will retry", "volume_id", vol.GetId(), "err", err)
	attempts := a.state().GetFailure().GetAttempts() + 1
	hopeless := a.read && attempts%attemptsPerJob == 0 && a.state().Overdue(c.Clock())
	fail := &metapb.ScheduleCommand_Fail{Message: message(err), Abandon: a.abandon || hopeless}
	if err := a.commit(ctx, &metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Fail_{Fail: fail}}); err != nil {
		c.Log.Warn("cannot record that a scheduled "+kind.Text()+" failed", "volume_id", vol.GetId(), "err", err)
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
	err := a.begin(ctx)
	if errors.Is(err, block.ErrExists) { // a group with another schedule or target has just taken the name
		err = a.begin(ctx)
	}
	if err != nil {
		return nil, err
	}
	id := a.state().GetRunning().GetSnapshotId()
	began := a.Clock()
	if groupOf(a.View(), a.kind, a.vol) != (groupKey{}) { // its members wait in turn, but for the same snapshot
		began = time.Unix(0, min(a.state().GetRunning().GetStartedAt(), began.UnixNano()))
	}
	snapshot, err := a.await(ctx, id, began.Add(jobs.StallTimeout-time.Second), func() bool { return false })
	if extra := cloneTime(a.View(), id); errors.Is(err, block.ErrUnavailable) && extra > 0 {
		snapshot, err = a.await(ctx, id, began.Add(jobs.StallTimeout+extra), func() bool { return keepsFailing(a.View(), id, a.Clock()) })
	}
	a.abandon = err != nil // while it is pending, its volume can be neither resized nor deleted
	a.progress()
	return snapshot, err
}

func (a *attempt) await(ctx context.Context, id string, until time.Time, hopeless func() bool) (*metapb.Volume, error) {
	return transfer.AwaitClone(ctx, max(until.Sub(a.Clock()), minPause), func(timeout time.Duration) (*metapb.Volume, error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		snapshot, err := a.Metadata.AwaitSnapshot(ctx, id)
		if errors.Is(err, block.ErrUnavailable) && hopeless() {
			return nil, fmt.Errorf("%w: cloning has failed repeatedly; see the log of the volume's primary: %v", block.ErrIO, err)
		}
		return snapshot, err
	})
}

func (a *attempt) begin(ctx context.Context) error {
	group, err := a.newGroup()
	if err != nil {
		return err
	}
	step := &metapb.ScheduleCommand_Begin{Group: group}
	if step.Group == nil {
		step.SnapshotId = block.NewUUID().String()
		step.Name = a.timedName(a.vol.GetName(), func(name string) bool { return a.View().VolumeByName(name) != nil })
	}
	return a.commit(ctx, &metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Begin_{Begin: step}})
}

// timedName returns a name such as db-snapshot-20260102-030405, in UTC. If that is too long or
// taken, the volume's id replaces the prefix.
func (a *attempt) timedName(prefix string, taken func(name string) bool) string {
	suffix := "-" + a.kind.Text() + a.Clock().UTC().Format("-20060102-150405")
	if len(prefix) <= maxNamePrefix && !taken(prefix+suffix) {
		return prefix + suffix
	}
	return a.vol.GetId() + suffix
}

func (a *attempt) backUp(ctx context.Context) error {
	// The target comes first: while it is broken, no snapshot holds space in vain.
	target, err := a.Open(ctx, a.state().GetTarget(), jobs.Write)
	if err != nil {
		return err
	}
	snapshot, err := a.snapshot(ctx)
	if err != nil {
		return err
	}
	a.read = true
	log := a.Log.With("volume_id", a.vol.GetId(), "target", target.Name)
	made, err := a.Transfers.BackUp(ctx, target, snapshot, labelOf(a.View().Schedule(a.vol, backups)), a.progress)
	if errors.Is(err, block.ErrNoSpace) { // no backup may ever succeed unless retention runs first
		if err := a.expireBackups(ctx, target, a.unstored(snapshot)); err != nil {
			log.Warn("cannot delete expired backups", "err", err)
		}
	}
	if err != nil {
		return fmt.Errorf("target %q: %w", target.Name, err)
	}
	log.Info("a scheduled backup finished", "backup_id", made.ID, "read", made.Read, "uploaded", made.Uploaded)
	finish := &metapb.ScheduleCommand_Finish{BackupId: made.ID}
	if err := a.expireBackups(ctx, target, made); err != nil {
		log.Warn("cannot delete expired backups", "err", err)
		finish.RetentionProblem = message(err)
	}
	return a.finish(ctx, finish)
}

func (a *attempt) finish(ctx context.Context, f *metapb.ScheduleCommand_Finish) error {
	job := a.state().GetRunning()
	f.SnapshotId, f.Next = job.GetSnapshotId(), nextTiming(a.state().GetTiming(), job)
	return a.commit(ctx, &metapb.ScheduleCommand{Step: &metapb.ScheduleCommand_Finish_{Finish: f}})
}

// message returns an error as one line that the replicated state accepts.
func message(err error) string {
	return text.Truncate(strings.Join(strings.Fields(err.Error()), " "), maxMessage)
}

// maxCloneAttempts is the number of attempts at one clone beyond which a job stops waiting for it.
const maxCloneAttempts = 10

// awaitedClones returns the pending clones that a snapshot needs: itself, the rest of its group, and
// those that their sources make first.
func awaitedClones(v *metadata.View, id string) (clones []*metapb.Volume) {
	snapshot := jobs.VolumeOf(v, id)
	members := []*metapb.Volume{snapshot}
	if group := snapshot.GetSource().GetGroup(); group != nil {
		members = v.Group(group.GetName())
	}
	for _, member := range members {
		queue := jobs.VolumeOf(v, member.GetSource().GetVolumeId()).GetPendingClones()
		for _, clone := range queue[:slices.Index(queue, member.GetId())+1] {
			clones = append(clones, jobs.VolumeOf(v, clone))
		}
	}
	return clones
}

// cloneTime returns how long the servers may need for a snapshot's awaitedClones, which may all be
// on one disk. It is 0 if none has begun, so that a job which cannot start frees its turn.
func cloneTime(v *metadata.View, id string) time.Duration {
	size, begun := int64(0), false
	for _, clone := range awaitedClones(v, id) {
		size += clone.GetSize()
		begun = begun || clone.GetSource().GetTakenAt() != 0
	}
	if !begun {
		return 0
	}
	return transfer.CloneTime(size)
}

// keepsFailing reports whether one of a snapshot's awaitedClones has had too many attempts, and the
// last is recent. Each attempt raises the clone's generation.
func keepsFailing(v *metadata.View, id string, now time.Time) bool {
	return slices.ContainsFunc(awaitedClones(v, id), func(clone *metapb.Volume) bool {
		parsed, err := metapb.ParseVolumeID("volume id", clone.GetId())
		recent := now.Sub(time.Unix(0, clone.GetSource().GetTakenAt())) < jobs.StallTimeout
		return err == nil && recent && v.Grant(parsed).GetGeneration() > maxCloneAttempts
	})
}
