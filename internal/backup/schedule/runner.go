// Package schedule runs the jobs of the Raft leader's server: scheduled snapshots and backups,
// their retention, and the restores that clients leave to the cluster. See SCHEDULES.md.
package schedule

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/targets"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Metadata is the metadata service of this server, while it leads.
type Metadata interface {
	CommitSchedule(context.Context, *metapb.ScheduleCommand) (*metapb.Volume, error)
	AwaitSnapshot(ctx context.Context, id string) (*metapb.Volume, error)
}

// Transfers moves data between volumes and backups. BackUp and Restore resume an earlier attempt,
// also of another server, and call progress whenever they advance. Restore records its own
// failures.
type Transfers interface {
	BackUp(ctx context.Context, to *backup.Repository, snapshot *metapb.Volume, progress func()) (backup.Backup, error)
	Restore(ctx context.Context, from *backup.Repository, volume *metapb.Volume, progress func()) error
	// FailRestore records in a volume's load why it could not be restored.
	FailRestore(ctx context.Context, volumeID string, cause error) error
	// Detach revokes an attachment that a BackUp left behind.
	Detach(context.Context, *metapb.Attachment) error
}

// Config is what Run needs.
type Config struct {
	View      func() *metadata.View
	Metadata  Metadata
	Transfers Transfers
	Targets   func() (targets.Set, error)
	Clock     func() time.Time
	Log       *slog.Logger
}

const (
	roundEvery = time.Second
	sweepEvery = 30 * time.Second // without a reason to sweep sooner
	// stepsPerRound bounds the commands that a scan or a sweep commits itself, so that jobs still
	// start while many volumes need one.
	stepsPerRound = 256

	snapshotsAtOnce = 32
	backupsAtOnce   = 4
	restoresAtOnce  = 2
)

// The kinds of jobs.
const (
	snapshots = metapb.ScheduleKind_SCHEDULE_SNAPSHOT
	backups   = metapb.ScheduleKind_SCHEDULE_BACKUP
	restores  = metapb.ScheduleKind_SCHEDULE_KIND_UNSPECIFIED
)

// runner belongs to the goroutine of Run. Jobs use only its Config.
type runner struct {
	Config
	jobs    map[jobKey]*job
	retries map[string]retry // of failed restores, by volume id
	sweepAt time.Time
}

type jobKey struct {
	kind   metapb.ScheduleKind
	volume string
}

// job is one attempt, in a goroutine of its own.
type job struct {
	target string
	cancel func()
	done   chan struct{}
	err    error // valid when done is closed
}

// dueJob is a job that waits for its turn.
type dueJob struct {
	vol   *metapb.Volume
	since int64
}

// Run runs jobs until ctx ends, and waits for them. The caller ends ctx when this server loses the
// leadership.
func Run(ctx context.Context, c Config) {
	r := newRunner(c)
	defer r.wait()
	tick := time.NewTicker(roundEvery)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			r.round(ctx)
		case <-ctx.Done():
			return
		}
	}
}

func newRunner(c Config) *runner { return &runner{Config: c, jobs: map[jobKey]*job{}} }

func (r *runner) wait() {
	for _, j := range r.jobs {
		<-j.done
	}
}

func (r *runner) round(ctx context.Context) {
	r.reap() // first, so that the view has the outcome of every job that is no longer listed
	v, now := r.View(), r.Clock()
	r.cancelUnwanted(v)
	if !now.Before(r.sweepAt) {
		r.sweep(ctx, v, now)
	}
	due := r.scan(ctx, v, now)
	r.start(ctx, snapshots, due[snapshots], snapshotsAtOnce)
	r.start(ctx, backups, due[backups], backupsAtOnce)
	r.start(ctx, restores, r.dueRestores(v, now), restoresAtOnce)
}

// reap forgets the jobs that have ended.
func (r *runner) reap() {
	for key, j := range r.jobs {
		select {
		case <-j.done:
		default:
			continue
		}
		delete(r.jobs, key)
		r.sweepAt = time.Time{}
		if key.kind == restores && j.err != nil {
			r.retries[key.volume] = retry{r.retries[key.volume].attempts + 1, r.Clock()}
		}
	}
}

// cancelUnwanted stops the jobs whose schedule was turned off or got another target. The backup of
// a deleted volume continues, since it reads a snapshot.
func (r *runner) cancelUnwanted(v *metadata.View) {
	for key, j := range r.jobs {
		vol := volumeOf(v, key.volume)
		if vol == nil || key.kind == restores {
			continue
		}
		if p := vol.GetPolicy().Schedule(key.kind); p.Schedule == "" || p.Target != j.target {
			j.cancel()
		}
	}
}

// start starts the jobs that have waited longest, up to a limit of running ones.
func (r *runner) start(ctx context.Context, kind metapb.ScheduleKind, due []dueJob, limit int) {
	for key := range r.jobs {
		if key.kind == kind {
			limit--
		}
	}
	if limit <= 0 {
		return
	}
	slices.SortFunc(due, func(a, b dueJob) int { return cmp.Compare(a.since, b.since) })
	for _, d := range due[:min(len(due), limit)] {
		ctx, cancel := context.WithCancel(ctx)
		j := &job{target: d.vol.GetPolicy().Schedule(kind).Target, cancel: cancel, done: make(chan struct{})}
		r.jobs[jobKey{kind, d.vol.GetId()}] = j
		go func() {
			defer close(j.done)
			defer cancel()
			if kind == restores {
				j.err = r.restore(ctx, d.vol)
			} else {
				r.attempt(ctx, kind, d.vol)
			}
		}()
	}
}

// volumeOf returns nil if the volume was deleted.
func volumeOf(v *metadata.View, id string) *metapb.Volume {
	parsed, err := metapb.ParseVolumeID("volume id", id)
	if err != nil {
		return nil
	}
	return v.Volume(parsed)
}
