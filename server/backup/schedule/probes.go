package schedule

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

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
