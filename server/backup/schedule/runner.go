// Package schedule directs jobs from the Raft leader's server: scheduled snapshots and backups,
// their retention, standbys, and the restores that clients leave to the cluster. See SCHEDULES.md.
package schedule

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// Metadata is the metadata service of this server, while it leads.
type Metadata interface {
	CommitSchedule(context.Context, *metapb.ScheduleCommand) (*metapb.Volume, error)
	AwaitSnapshot(ctx context.Context, id string) (*metapb.Volume, error)
	SnapshotObstacles(*metadata.View) func(*metapb.Volume) string
}

// Transfers moves data between volumes and backups. BackUp and Apply resume an earlier attempt,
// also of another server, and call progress whenever they advance. A restore records its own failures.
type Transfers interface {
	BackUp(ctx context.Context, to jobs.Target, snapshot *metapb.Volume, label string, progress func()) (backup.Backup, error)
	// Apply restores the backup that a volume's load names or, with an id, runs one round of a standby.
	Apply(ctx context.Context, from jobs.Target, volume *metapb.Volume, backupID string, progress func()) error
	// Fail records in a volume's load why it could not be restored. For a standby, a cause
	// without a text clears the record.
	Fail(ctx context.Context, volume *metapb.Volume, cause error) error
	// Detach revokes an attachment that a BackUp left behind.
	Detach(context.Context, *metapb.Attachment) error
}

// Config is what Run needs.
type Config struct {
	jobs.Repositories
	Metadata  Metadata
	Transfers Transfers
	Clock     func() time.Time
	Log       *slog.Logger
}

const (
	roundEvery = time.Second
	// restPerRound limits the rounds to a fifth of the time, because each may visit all volumes.
	restPerRound = 4
	sweepEvery   = 30 * time.Second // without a reason to sweep sooner
	// stepsPerRound bounds the commands that a scan or a sweep commits itself, so that jobs still
	// start while many volumes need one.
	stepsPerRound = 256

	snapshotsAtOnce = 32
	// Each server has its own turns in each target, so a target that hangs delays no other.
	backupsAtOnce  = 4
	restoresAtOnce = 2
	standbysAtOnce = 4
	// A job needs no turn if its volume is so many times smaller than those of all jobs that it would wait for.
	muchSmaller = 8
)

// The kinds of jobs.
const (
	snapshots = metapb.ScheduleKind_SCHEDULE_SNAPSHOT
	backups   = metapb.ScheduleKind_SCHEDULE_BACKUP
	restores  = metapb.ScheduleKind_SCHEDULE_KIND_UNSPECIFIED
	standbys  = metapb.ScheduleKind(-1)
)

// runner belongs to the goroutine of Run. Jobs use only its Config.
type runner struct {
	Config
	jobs      map[jobKey]*job
	retries   map[string]retry      // of failed restores, by volume id
	followers map[string]*follower  // by volume id
	histories map[string]*histories // by target, for its standbys
	failedIn  map[failure]string    // the repository that the cluster knew when a scan first saw the failure
	sweepAt   time.Time
	quiet     quiet         // of the last scan
	succeeded chan struct{} // starts a round early; a failure does not, because its job may be due again at once
}

type jobKey struct {
	kind   metapb.ScheduleKind
	volume string
}

// job is one attempt, in a goroutine of its own.
type job struct {
	lane
	size      int64  // of the volume
	overwrite string // identifies the volume's latest restore in place
	cancel    func()
	done      chan struct{}
	err       error // valid when done is closed
}

// lane identifies the jobs of one kind that share turns. It is zero for snapshots.
type lane struct{ target, server string }

// dueJob is a job that waits for its turn.
type dueJob struct {
	vol   *metapb.Volume
	since int64
}

func longestWaitingFirst(a, b dueJob) int { return cmp.Compare(a.since, b.since) }

// Run runs jobs until ctx ends, and waits for them. The caller ends ctx when this server loses the
// leadership.
func Run(ctx context.Context, c Config) {
	r := newRunner(c)
	defer r.wait()
	for wait.SleepOr(ctx, roundEvery, r.succeeded) {
		began := time.Now()
		r.round(ctx)
		wait.Sleep(ctx, min(restPerRound*time.Since(began), roundEvery))
	}
}

func newRunner(c Config) *runner {
	return &runner{Config: c, jobs: map[jobKey]*job{}, succeeded: make(chan struct{}, 1)}
}

func (r *runner) wait() {
	for _, j := range r.jobs {
		<-j.done
	}
}

func (r *runner) round(ctx context.Context) {
	r.abandonStuck(ctx, r.View(), r.Clock())
	r.reap() // so that the view has the outcome of every job that is no longer listed
	v, now := r.View(), r.Clock()
	r.cancelUnwanted(v)
	if !now.Before(r.sweepAt) {
		r.sweep(ctx, v, now)
	}
	due := r.scan(ctx, v, now)
	r.start(ctx, v, snapshots, r.oneBeginnerPerGroup(v, snapshots, due[snapshots]), snapshotsAtOnce)
	r.start(ctx, v, backups, r.oneBeginnerPerGroup(v, backups, due[backups]), backupsAtOnce)
	r.start(ctx, v, restores, r.dueRestores(v, now), restoresAtOnce)
	r.start(ctx, v, standbys, r.dueStandbys(v, now), standbysAtOnce)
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
		if key.kind == standbys {
			r.followers[key.volume].ended(r.Clock(), j.err)
			continue
		}
		r.sweepAt = time.Time{}
		if key.kind == restores && j.err != nil {
			r.retries[key.volume] = retry{r.retries[key.volume].attempts + 1, r.Clock(), j.overwrite}
		}
	}
}

// cancelUnwanted stops the jobs whose schedule was turned off or got another target, the restores
// that were replaced or whose volumes were deleted, and the rounds of former standbys. The backup of
// a deleted volume continues, since it reads a snapshot.
func (r *runner) cancelUnwanted(v *metadata.View) {
	for key, j := range r.jobs {
		vol := jobs.VolumeOf(v, key.volume)
		unwanted := vol == nil || vol.GetOverwrite().GetSnapshotId() != j.overwrite
		if key.kind == standbys {
			unwanted = !follows(vol)
		} else if key.kind != restores {
			p := v.Schedule(vol, key.kind)
			unwanted = vol != nil && vol.GetDeletion() == nil && (p.Schedule == "" || p.Target != j.target)
		}
		if unwanted {
			j.cancel()
		}
	}
}

// targetOf returns the target of a volume's planned job, which is empty for a snapshot.
func targetOf(kind metapb.ScheduleKind, vol *metapb.Volume) string {
	if kind == restores || kind == standbys {
		return vol.GetLoad().GetTarget()
	}
	return vol.GetSchedules().Of(kind).GetTarget()
}

// start starts the jobs that have waited longest, up to a limit of running ones in each lane. The
// job of a live restore needs no turn, because it moves no data.
func (r *runner) start(ctx context.Context, v *metadata.View, kind metapb.ScheduleKind, due []dueJob, limit int) {
	running := map[lane][]int64{} // the sizes
	for key, j := range r.jobs {
		if key.kind == kind {
			running[j.lane] = append(running[j.lane], j.size)
		}
	}
	slices.SortFunc(due, longestWaitingFirst)
	for i, started := 0, 0; i < len(due) && started < stepsPerRound; i++ {
		vol := due[i].vol
		l := lane{target: targetOf(kind, vol)}
		if kind != snapshots {
			l.server = jobs.Worker(v, vol)
		}
		if len(running[l]) < limit || vol.GetLoad().GetLive() || kind != snapshots && vol.GetSize() <= slices.Min(running[l])/muchSmaller {
			running[l], started = append(running[l], vol.GetSize()), started+1
			r.launch(ctx, kind, l, vol)
		}
	}
}

func (r *runner) launch(ctx context.Context, kind metapb.ScheduleKind, l lane, vol *metapb.Volume) {
	ctx, cancel := context.WithCancel(ctx)
	j := &job{lane: l, size: vol.GetSize(), overwrite: vol.GetOverwrite().GetSnapshotId(), cancel: cancel, done: make(chan struct{})}
	r.jobs[jobKey{kind, vol.GetId()}] = j
	f := r.followers[vol.GetId()]
	go func() {
		switch kind {
		case restores:
			j.err = r.restore(ctx, vol)
		case standbys:
			j.err = r.follow(ctx, vol, f)
		default:
			j.err = r.attempt(ctx, kind, vol)
		}
		cancel()
		if close(j.done); j.err == nil {
			select {
			case r.succeeded <- struct{}{}:
			default:
			}
		}
	}()
}

// ClusterTransfers implements Transfers with the jobs of the cluster's servers.
type ClusterTransfers struct {
	*jobs.Connection
	server *jobs.Server
}

// DialTransfers returns Transfers that work until term ends. The caller closes them.
func DialTransfers(term context.Context, s *jobs.Server) (*ClusterTransfers, error) {
	c, err := s.Connect(term)
	return &ClusterTransfers{c, s}, err
}

// BackUp implements Transfers.
func (t *ClusterTransfers) BackUp(ctx context.Context, to jobs.Target, snapshot *metapb.Volume, label string, progress func()) (backup.Backup, error) {
	job := &metapb.BackupJob{Kind: &metapb.BackupJob_Scheduled_{Scheduled: &metapb.BackupJob_Scheduled{SnapshotId: snapshot.GetId(), Label: label}}}
	var result remote.Result
	err := t.server.Dispatch(ctx, to, job, func(u *metapb.BackupJobUpdate) error {
		progress()
		return result.Add(u)
	})
	return result.Backup(err)
}

// Apply implements Transfers.
func (t *ClusterTransfers) Apply(ctx context.Context, from jobs.Target, volume *metapb.Volume, backupID string, progress func()) error {
	job := &metapb.BackupJob{Kind: &metapb.BackupJob_Fill_{Fill: &metapb.BackupJob_Fill{VolumeId: volume.GetId(), BackupId: backupID}}}
	return t.server.Dispatch(ctx, from, job, onUpdate(progress))
}

func onUpdate(do func()) jobs.Send {
	return func(*metapb.BackupJobUpdate) error { do(); return nil }
}

// Detach implements Transfers.
func (t *ClusterTransfers) Detach(ctx context.Context, a *metapb.Attachment) error {
	_, err := t.API.Detach(ctx, &metapb.DetachRequest{Volume: &metapb.VolumeRef{Id: a.GetVolumeId()}, Node: a.GetNode(), AttachmentId: a.GetId()})
	return err
}
