package schedule

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
	"github.com/gabion-storage/gabion/server/backup/targets"
)

// After a change of the metadata or a failure, a survey follows the last by surveyPauseRatio times the
// duration of that one, within these limits.
const (
	surveyPauseRatio = 100
	minSurveyPause   = 5 * time.Second
	maxFailurePause  = 30 * time.Second
)

// checkEvery is how often a watch looks for the objects of the newest backups, and asks the other
// servers. It is less than the five minutes in which the status must show a fault.
const checkEvery = 4 * time.Minute

// watch surveys one target.
type watch struct {
	*Surveyor
	name string
	term context.Context
	stop func()

	last     atomic.Pointer[metapb.TargetSurvey]
	outdated atomic.Bool // the target has changed since the last survey began
	lacks    atomic.Bool // the last survey did not find the known repository
	chores   sync.Mutex  // held while upkeep runs

	busy      sync.Mutex // guards the other fields
	defined   targets.Target
	catalog   backup.Catalog
	replaced  map[string]string // by volume id: the lost backup for which a job was requested
	index     uint64            // of the state that the last survey saw
	probed    string            // the repository about which the servers were last asked
	turn      int               // counts the checks
	checkedAt time.Time
	endedAt   time.Time
	pause     time.Duration
}

func (s *Surveyor) newWatch(ctx context.Context, name string) *watch {
	w := &watch{Surveyor: s, name: name, replaced: map[string]string{}}
	w.term, w.stop = context.WithCancel(ctx)
	w.last.Store(&metapb.TargetSurvey{Target: name, WatchedSince: s.Clock().UnixNano()})
	return w
}

// surveyIfDue needs w.busy.
func (w *watch) surveyIfDue() {
	v, began, last := w.View(), w.Clock(), w.last.Load() // the view precedes the listings, so they have all backups that it knows
	every, pause := checkEvery, w.pause
	if scrubs := w.defined.ScrubInterval; scrubs > 0 {
		every = min(every, scrubs/4)
	}
	troubled := last.GetError() != "" || slices.ContainsFunc(slices.Collect(maps.Values(last.GetServers())), func(problem string) bool { return problem != "" })
	if troubled {
		pause = min(pause, maxFailurePause)
	}
	check := began.Sub(w.checkedAt).Abs() >= every
	if !w.outdated.Swap(false) && !check && (began.Sub(w.endedAt).Abs() < pause || v.Index() == w.index && !troubled) {
		return
	}
	if check {
		w.checkedAt, w.turn = began, w.turn+1
	}
	next := &metapb.TargetSurvey{
		Target: w.name, WatchedSince: last.GetWatchedSince(), SurveyedAt: began.UnixNano(), ScrubInterval: int64(w.defined.ScrubInterval),
		Volumes: last.GetVolumes(), Findings: last.GetFindings(), Servers: last.GetServers(),
	}
	target, err := w.survey(v, next, check || last.GetError() != "")
	if w.term.Err() != nil {
		return
	}
	if err != nil {
		next.Error = message(err)
	}
	w.last.Store(next)
	w.index, w.pause = v.Index(), max(surveyPauseRatio*w.Clock().Sub(began), minSurveyPause)
	if err == nil && target.Repository != nil {
		w.replaceLost(v, next)
		w.startUpkeep(target, next)
	}
	if known := w.View().Repository(w.name); known != "" && (check || troubled || err != nil || known != w.probed) {
		next = proto.CloneOf(next)
		next.Servers, w.probed = w.probe(v), known
		w.last.Store(next)
	}
	w.lacks.Store(errors.Is(err, jobs.ErrOtherRepository))
	w.endedAt = w.Clock()
}

// survey renews the evidence and the findings, unless it fails. A target that awaits its first backup
// has no repository.
func (w *watch) survey(v *metadata.View, s *metapb.TargetSurvey, check bool) (target jobs.Target, _ error) {
	err := jobs.Watch(w.term, w.name, func(ctx context.Context, progress func()) (err error) {
		if target, err = w.Open(ctx, w.name, jobs.Read); errors.Is(err, block.ErrNotFound) && w.defined.URL != "" {
			s.Volumes, s.Findings = nil, nil
			return nil
		} else if err != nil {
			return err
		}
		if err := w.catalog.Refresh(ctx, target.Repository, progress); err != nil {
			return err
		}
		e := examination{target: target, catalog: &w.catalog, previous: s.GetVolumes(), check: check, turn: w.turn, clock: w.Clock}
		volumes, err := e.ofAll(ctx, v, progress)
		if err == nil {
			s.Volumes, s.Findings = volumes, inspection{v, w.name, &w.catalog, w.Clock(), s.GetFindings()}.findings()
		}
		return err
	})
	return target, err
}

// replaceLost requests one backup for each lost one, of the volumes that have a schedule.
func (w *watch) replaceLost(v *metadata.View, s *metapb.TargetSurvey) {
	maps.DeleteFunc(w.replaced, func(volume, lost string) bool { return s.GetVolumes()[volume].GetLostBackupId() != lost })
	for volume, e := range s.GetVolumes() {
		if e.GetLostBackupId() == "" || e.GetLastBackupId() == "" || w.replaced[volume] != "" || v.Level() < metadata.RepositoryLevel {
			continue
		}
		step := &metapb.ScheduleCommand_Replace{LastBackupId: e.GetLastBackupId(), LostBackupId: e.GetLostBackupId()}
		if _, err := w.Commit(w.term, &metapb.ScheduleCommand{VolumeId: volume, Kind: backups, Step: &metapb.ScheduleCommand_Replace_{Replace: step}}); err == nil {
			w.replaced[volume] = step.GetLostBackupId()
		}
	}
}

// probe returns why each server cannot open the repository. It omits the servers that do not answer,
// and those with an invalid targets file, because the status names them anyway.
func (w *watch) probe(v *metadata.View) map[string]string {
	var mu sync.Mutex
	var all sync.WaitGroup
	problems := map[string]string{}
	for _, n := range v.Nodes() {
		if v.Outage(n.GetName()) != nil {
			continue
		}
		all.Go(func() {
			err := w.Servers.Probe(w.term, n, w.name)
			mu.Lock()
			defer mu.Unlock()
			if answer, ok := errors.AsType[*metapb.Error](err); err == nil {
				problems[n.GetName()] = ""
			} else if ok && answer.Answered() && !remote.Lost(err) && !errors.Is(err, block.ErrInvalid) {
				problems[n.GetName()] = message(err)
			}
		})
	}
	all.Wait()
	return problems
}

func (w *watch) opensOn(node string) bool {
	problem, asked := w.last.Load().GetServers()[node]
	return asked && problem == ""
}

// excludes reports whether a server may lack a known repository that another server has.
func (w *watch) excludes(node string) bool {
	servers := w.last.Load().GetServers()
	return w.View().Repository(w.name) != "" && !w.opensOn(node) && (len(servers) == 0 || slices.Contains(slices.Collect(maps.Values(servers)), ""))
}

// startUpkeep expires the backups of purged volumes, and finishes the scrubs that no backup has
// finished in time. Both can take hours, so they run beside the surveys.
func (w *watch) startUpkeep(target jobs.Target, s *metapb.TargetSurvey) {
	if !w.chores.TryLock() {
		return
	}
	catalog := w.catalog.Clone()
	w.running.Go(func() {
		defer w.chores.Unlock()
		deleted, err := w.expirePurged(w.term, target, catalog)
		if deleted > 0 {
			w.outdated.Store(true)
		}
		if err != nil && w.term.Err() == nil {
			w.Log.Warn("cannot delete the backups of a purged volume; will retry", "target", w.name, "err", err)
		}
		for volume, e := range s.GetVolumes() {
			if err := w.scrubIfLate(target, e); err != nil && w.term.Err() == nil {
				w.Log.Warn("the scrub of a backup failed", "volume_id", volume, "target", w.name, "backup_id", e.GetBackupId(), "err", err)
			}
		}
	})
}

func (w *watch) scrubIfLate(target jobs.Target, e *metapb.BackupEvidence) error {
	late := func(began time.Time) bool { return w.Clock().Sub(began).Abs() > target.ScrubInterval }
	if e.GetBackupId() == "" || target.ScrubInterval == 0 || !late(time.Unix(0, e.GetScrubBeganAt())) {
		return nil
	}
	return jobs.Watch(w.term, w.name, func(ctx context.Context, progress func()) error {
		// The evidence may be older than the scrub that this function has last run.
		if scrub, err := target.Check(ctx, e.GetBackupId(), 0); err != nil || !late(scrub.BeganAt) {
			return err
		}
		job := &metapb.BackupJob{Kind: &metapb.BackupJob_Verify_{Verify: &metapb.BackupJob_Verify{BackupId: e.GetBackupId(), FinishScrub: true}}}
		return w.Servers.Dispatch(ctx, target, job, func(*metapb.BackupJobUpdate) error {
			progress()
			return nil
		})
	})
}
