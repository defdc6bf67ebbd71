package schedule

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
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

	running wait.Group
	mu      sync.Mutex
	watches map[string]*watch // by target; replaced, never changed

	// Only Run uses these.
	scheduled map[string]bool // the targets of schedules
	index     uint64          // of the state that scheduled is from
	passedAt  time.Time
}

func (s *Surveyor) current() map[string]*watch {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.watches
}

func (s *Surveyor) replace(watches map[string]*watch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, w := range s.watches {
		if watches[name] == nil {
			w.stop()
		}
	}
	s.watches = watches
}

// Surveys returns the last survey of each target in this term, by name. The caller must not change them.
func (s *Surveyor) Surveys() (list []*metapb.TargetSurvey) {
	watches := s.current()
	for _, name := range slices.Sorted(maps.Keys(watches)) {
		list = append(list, watches[name].last.Load())
	}
	return list
}

// Survey returns when a survey of the target that began after the call has ended, or when ctx ends.
func (s *Surveyor) Survey(ctx context.Context, target string) {
	if w := s.current()[target]; w != nil {
		done := make(chan struct{})
		w.outdated.Store(true)
		s.running.Go(func() {
			defer close(done)
			w.busy.Lock()
			defer w.busy.Unlock()
			w.surveyIfDue()
		})
		select {
		case <-done:
		case <-ctx.Done():
		}
	}
}

// Run surveys until ctx ends. The caller ends ctx when this server loses the leadership.
func (s *Surveyor) Run(ctx context.Context) {
	s.round(ctx)
	wait.Every(ctx, roundEvery, func() { s.round(ctx) })
	s.replace(nil)
	s.running.Wait(context.WithoutCancel(ctx))
}

// round starts the surveys that are due.
func (s *Surveyor) round(ctx context.Context) {
	set, _ := s.Targets() // a survey reports the error
	if v := s.View(); v.Index() != s.index {
		s.index, s.scheduled = v.Index(), map[string]bool{}
		for vol := range v.Scheduled() {
			if p := v.Schedule(vol, backups); p.Schedule != "" {
				s.scheduled[p.Target] = true
			}
		}
	}
	before, watches := s.current(), map[string]*watch{}
	for _, name := range slices.AppendSeq(slices.Collect(maps.Keys(set)), maps.Keys(s.scheduled)) {
		if watches[name] == nil {
			if watches[name] = before[name]; before[name] == nil {
				watches[name] = s.newWatch(ctx, name)
			}
		}
	}
	s.replace(watches)
	for name, w := range watches {
		if !w.busy.TryLock() {
			continue
		}
		if w.defined != set[name] {
			w.defined = set[name]
			w.outdated.Store(true)
		}
		s.running.Go(func() {
			defer w.busy.Unlock()
			w.surveyIfDue()
		})
	}
	s.makeWay(ctx, watches)
}

// makeWay passes the leadership on if this server lacks a repository, because schedules, retention and
// standbys need the leader to see it. The successor must see every repository that any server sees,
// or else the leadership would go round.
func (s *Surveyor) makeWay(ctx context.Context, watches map[string]*watch) {
	for _, w := range watches {
		if now := s.Clock(); w.lacks.Load() && now.Sub(s.passedAt).Abs() >= minSurveyPause {
			s.passedAt = now
			s.PassLead(ctx, w.last.Load().GetError(), func(node string) bool {
				return w.opensOn(node) && !slices.ContainsFunc(slices.Collect(maps.Values(watches)), func(other *watch) bool { return other.excludes(node) })
			})
		}
	}
}
