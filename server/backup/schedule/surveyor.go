package schedule

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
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
