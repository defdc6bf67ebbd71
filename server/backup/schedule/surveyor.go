package schedule

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
	"github.com/gabion-storage/gabion/server/backup/targets"
)

// Servers is what a Surveyor asks of the cluster's servers. A *jobs.Server implements it.
type Servers interface {
	Probe(ctx context.Context, n *metapb.Node, target string) error
	Dispatch(context.Context, jobs.Target, *metapb.BackupJob, jobs.Send) error
}

// Surveyor gathers, on the leader, the evidence that volumes can be restored. Each target has a watch
// of its own, so that one which hangs delays no other. See "The survey" in SCHEDULES.md.
type Surveyor struct {
	jobs.Repositories
	Servers Servers
	Commit  func(context.Context, *metapb.ScheduleCommand) (*metapb.Volume, error)
	// PassLead makes one of the servers that to accepts the Raft leader, if it can.
	PassLead func(ctx context.Context, problem string, to func(node string) bool)
	Clock    func() time.Time
	Log      *slog.Logger

	running sync.WaitGroup
	watches atomic.Pointer[map[string]*watch] // by target; replaced, never changed

	// Only Run uses these.
	scheduled map[string]bool // the targets of schedules
	index     uint64          // of the state that scheduled is from
}

// Run surveys until ctx ends. The caller ends ctx when this server loses the leadership.
func (s *Surveyor) Run(ctx context.Context) {
	s.adjust(ctx)
	wait.Every(ctx, roundEvery, func() { s.adjust(ctx) })
	s.watches.Store(nil)
	s.running.Wait()
}

// adjust keeps a watch for each target that the file or a schedule names. A changed target gets a
// new watch, because the evidence of its former place proves nothing.
func (s *Surveyor) adjust(ctx context.Context) {
	if v := s.View(); v.Index() != s.index {
		s.index, s.scheduled = v.Index(), map[string]bool{}
		for vol := range v.Scheduled() {
			if p := v.Schedule(vol, backups); p.Schedule != "" {
				s.scheduled[p.Target] = true
			}
		}
	}
	set, _ := s.Targets() // a survey reports the error
	watches := map[string]*watch{}
	for name, w := range s.current() {
		if defined, ok := set[name]; (ok || s.scheduled[name]) && defined == w.defined {
			watches[name] = w
		} else {
			w.stop()
		}
	}
	for _, name := range slices.AppendSeq(slices.Collect(maps.Keys(set)), maps.Keys(s.scheduled)) {
		if watches[name] == nil {
			watches[name] = s.newWatch(name, set[name])
			watches[name].start(ctx)
		}
	}
	s.watches.Store(&watches)
}

func (s *Surveyor) current() map[string]*watch {
	return *cmp.Or(s.watches.Load(), new(map[string]*watch))
}

// Surveys returns the last survey of each target in this term, by name. The caller must not change them.
func (s *Surveyor) Surveys() (list []*metapb.TargetSurvey) {
	watches := s.current()
	for _, name := range slices.Sorted(maps.Keys(watches)) {
		list = append(list, watches[name].report())
	}
	return list
}

// Catalog returns a listing of a target that is at most about an hour old, or nil. The caller must not change it.
func (s *Surveyor) Catalog(target string) *backup.Catalog {
	if w := s.current()[target]; w != nil {
		return w.recent.Load()
	}
	return nil
}

// Survey returns when a survey of the target that began after the call has ended, or when ctx ends.
// The news, which may be nil, can have the outcome of a verification.
func (s *Surveyor) Survey(ctx context.Context, target string, news *metapb.BackupJob_Open) {
	w := s.current()[target]
	if w == nil {
		return
	}
	if id := news.GetBackupId(); id != "" {
		w.verdicts.Store(id, news.GetDamaged())
	}
	w.outdated.Store(true)
	for range 2 { // the watch receives only between surveys
		select {
		case w.wake <- struct{}{}:
		case <-ctx.Done():
		}
	}
}

const (
	// checkEvery is less than the five minutes in which the status must show a fault.
	checkEvery = 4 * time.Minute
	// listEvery is for an idle cluster. It is long because a listing grows with the history.
	listEvery = time.Hour
	// After a change of the metadata or a failure, a survey follows the last by surveyPauseRatio times
	// the duration of that one, within these limits.
	surveyPauseRatio = 100
	minSurveyPause   = 5 * time.Second
	maxFailurePause  = 30 * time.Second
)

// watch surveys one target. The probes and the upkeep can take long, so they run beside the surveys.
type watch struct {
	*Surveyor
	name     string
	defined  targets.Target // zero if the file lacks the target
	every    time.Duration  // between two checks
	since    time.Time
	stop     func()
	wake     chan struct{}
	outdated atomic.Bool // the target has changed since the last survey began
	// verdicts has true for the id of a damaged backup, because the target may be unable to record that.
	// It has false for a backup that was verified since its last check.
	verdicts sync.Map
	recent   atomic.Pointer[backup.Catalog] // a copy of catalog; nil after a failed survey

	// Only the probes use these.
	probedAt time.Time
	steady   bool   // the last two probes have found the same problems
	probed   string // the known repository at that time

	upkeep     sync.Mutex       // held while it runs; guards scrubbedAt
	scrubbedAt map[string]int64 // by volume id: when the last attempt ended

	// Only the surveys use these.
	catalog                      backup.Catalog
	replaced                     map[string]replacement // by volume id
	seen                         *metadata.View
	changed                      bool // the metadata has changed since the last survey began
	turn                         int  // counts the checks
	listedAt, checkedAt, endedAt time.Time
	pause                        time.Duration

	mu       sync.Mutex
	last     *metapb.TargetSurvey // its time, error, evidence and findings
	problems map[string]string    // of the last probe
}

func (s *Surveyor) newWatch(name string, defined targets.Target) *watch {
	w := &watch{Surveyor: s, name: name, defined: defined, every: checkEvery, since: s.Clock(), wake: make(chan struct{}), seen: s.View()}
	if defined.ScrubInterval > 0 {
		w.every = min(checkEvery, defined.ScrubInterval/4)
	}
	w.replaced, w.scrubbedAt = map[string]replacement{}, map[string]int64{}
	return w
}

func (w *watch) start(ctx context.Context) {
	ctx, w.stop = context.WithCancel(ctx)
	w.running.Go(func() { wait.Every(ctx, roundEvery, func() { w.probeIfDue(ctx) }) })
	w.running.Go(func() {
		for tick := time.Tick(roundEvery); ctx.Err() == nil; {
			w.surveyIfDue(ctx)
			select {
			case <-tick:
			case <-w.wake:
			case <-ctx.Done():
			}
		}
	})
}

func (w *watch) report() *metapb.TargetSurvey {
	w.mu.Lock()
	defer w.mu.Unlock()
	return &metapb.TargetSurvey{
		Target: w.name, WatchedSince: w.since.UnixNano(), ScrubInterval: int64(w.defined.ScrubInterval), Servers: w.problems,
		SurveyedAt: w.last.GetSurveyedAt(), Error: w.last.GetError(), Volumes: w.last.GetVolumes(), Findings: w.last.GetFindings(),
	}
}

// passed reports whether a period has ended. So it has if the clock went back by as much.
func (w *watch) passed(period time.Duration, since time.Time) bool {
	return w.Clock().Sub(since).Abs() >= period
}

func (w *watch) surveyIfDue(ctx context.Context) {
	v, began, failed := w.View(), w.Clock(), w.last.GetError() != "" // the view precedes the listings, so they have all backups that it knows
	ticked := v.Index() == w.seen.Index()+1 && v.Settings().GetClock().GetTickedAt() != w.seen.Settings().GetClock().GetTickedAt()
	w.seen, w.changed = v, w.changed || v.Index() != w.seen.Index() && !ticked
	outdated, check := w.outdated.Swap(false), w.passed(w.every, w.checkedAt)
	if !outdated && !check && (!w.changed && !failed || !w.passed(w.pause, w.endedAt)) {
		return
	}
	if check {
		w.checkedAt, w.turn = began, w.turn+1
	}
	x := &examination{watch: w, view: v, list: outdated || w.changed || failed || w.passed(listEvery, w.listedAt), check: check || failed}
	next, err := x.survey(ctx)
	w.changed, w.endedAt, w.pause = false, w.Clock(), max(surveyPauseRatio*w.Clock().Sub(began), minSurveyPause)
	if err != nil {
		next = &metapb.TargetSurvey{Error: message(err), Volumes: w.last.GetVolumes(), Findings: w.last.GetFindings()}
		w.pause = min(w.pause, maxFailurePause)
		w.recent.Store(nil)
	} else {
		w.recent.Store(new(w.catalog)) // Refresh replaces the maps, and changes none
	}
	w.mu.Lock()
	w.last, next.SurveyedAt = next, began.UnixNano()
	w.mu.Unlock()
	if err == nil && x.target.Repository != nil {
		w.replaceLost(ctx, next.GetVolumes())
		if x.list {
			w.markDeleted(ctx, x.target)
		}
		w.startUpkeep(ctx, x.target)
	}
}

// probeIfDue asks every server to open the repository. If this server lacks it, the leadership
// passes on, because schedules, retention and standbys need the leader to see the repository.
func (w *watch) probeIfDue(ctx context.Context) {
	v, every := w.View(), w.every
	if w.steady {
		every = min(every, maxFailurePause)
	} else if w.troubled() || v.Repository(w.name) != w.probed {
		every = min(every, minSurveyPause)
	}
	if !w.passed(every, w.probedAt) {
		return
	}
	if w.probedAt, w.probed = w.Clock(), v.Repository(w.name); v.Level() < metadata.RepositoryLevel || !jobs.InUse(v, w.name) {
		return
	}
	problems := w.probe(ctx, v)
	w.mu.Lock()
	same := maps.Equal(problems, w.problems)
	w.problems = problems
	w.mu.Unlock()
	w.steady = same && w.troubled() && w.probed != ""
	if !w.troubled() || !anyOpens(problems) {
		return
	}
	if _, err := w.Open(ctx, w.name, jobs.Read); errors.Is(err, jobs.ErrOtherRepository) {
		w.PassLead(ctx, message(err), w.hasAllRepositories)
	}
}

func (w *watch) troubled() bool {
	s := w.report()
	return s.GetError() != "" || slices.ContainsFunc(slices.Collect(maps.Values(s.GetServers())), func(problem string) bool { return problem != "" })
}

func anyOpens(problems map[string]string) bool {
	return slices.Contains(slices.Collect(maps.Values(problems)), "")
}

// probe returns why each server cannot open the repository, or "". It omits the servers that do not
// answer, and those with an invalid targets file, because the status names them anyway.
func (w *watch) probe(ctx context.Context, v *metadata.View) map[string]string {
	var mu sync.Mutex
	var all sync.WaitGroup
	problems := map[string]string{}
	for _, n := range v.Nodes() {
		if v.Outage(n.GetName()) != nil {
			continue
		}
		all.Go(func() {
			err := w.Servers.Probe(ctx, n, w.name)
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

// hasAllRepositories reports whether a server is known to open every repository that any server
// opens. With a lesser successor, the leadership would go round.
func (s *Surveyor) hasAllRepositories(node string) bool {
	return !slices.ContainsFunc(s.Surveys(), func(t *metapb.TargetSurvey) bool {
		problem, answered := t.GetServers()[node]
		return (!answered || problem != "") && (len(t.GetServers()) == 0 || anyOpens(t.GetServers())) && jobs.InUse(s.View(), t.GetTarget())
	})
}
