package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

// Suite runs scenarios on kernels, several guests at a time.
type Suite struct {
	Machines []*Machine
	Guests   int // at a time
	Out      io.Writer
	Verbose  bool
	Long     bool
	Seed     uint64

	mu      sync.Mutex // of all that follows, and of what is printed
	tallies map[*Machine]*tally
	queues  []*queue // the shortest first
	booted  int      // guests so far
	wide    bool     // one with several processors runs
}

// tally holds the scenario results for one kernel.
type tally struct {
	passed int
	failed []string
	left   int           // to the first machine
	used   time.Duration // of the host's processors
}

// queue holds the remaining scenarios that can share a guest.
type queue struct {
	machine      *Machine
	memory, cpus int
	left         []lab.Scenario
	guests       int // that have begun to take from it
}

// Run runs the scenarios on every machine and returns an error that names those that failed.
func (s *Suite) Run(ctx context.Context, scenarios []lab.Scenario) error {
	began := time.Now()
	s.tallies = map[*Machine]*tally{}
	for n, m := range s.Machines {
		s.tallies[m] = new(tally)
		chosen := slices.Clone(scenarios)
		if n > 0 && !s.Long {
			chosen = slices.DeleteFunc(chosen, func(sc lab.Scenario) bool { return sc.Once })
			s.tallies[m].left = len(scenarios) - len(chosen)
		}
		s.queues = append(s.queues, queues(m, chosen)...)
	}
	slices.SortStableFunc(s.queues, func(a, b *queue) int { return cmp.Compare(len(a.left), len(b.left)) })
	var running errgroup.Group
	for range max(1, s.Guests) {
		running.Go(func() error { return s.work(ctx) })
	}
	err := running.Wait()
	for _, m := range s.Machines {
		t := s.tallies[m]
		fmt.Fprintf(s.Out, "%s: %d passed, %d failed, %d left to the first kernel, %.0f s of processors\n",
			m.Kernel.Release, t.passed, len(t.failed), t.left, t.used.Seconds())
		if len(t.failed) > 0 {
			err = errors.Join(err, fmt.Errorf("on %s failed: %s", m.Kernel.Release, strings.Join(t.failed, ", ")))
		}
	}
	fmt.Fprintf(s.Out, "all of it took %.0f s\n", time.Since(began).Seconds())
	return err
}

// queues sorts a machine's scenarios by the guests that they need. Those that may take longest come
// first, so that all guests end together. Those that cut the power come last: they need an extra
// boot, after which the emulator must translate all code again.
func queues(m *Machine, scenarios []lab.Scenario) []*queue {
	scenarios = slices.SortedStableFunc(slices.Values(scenarios), func(a, b lab.Scenario) int { return cmp.Compare(b.Limit(), a.Limit()) })
	var all []*queue
	for _, cuts := range []bool{false, true} {
		for _, sc := range scenarios {
			if sc.Cuts != cuts {
				continue
			}
			i := slices.IndexFunc(all, func(q *queue) bool { return q.memory == sc.Memory && q.cpus == sc.CPUs })
			if i < 0 {
				i, all = len(all), append(all, &queue{machine: m, memory: sc.Memory, cpus: sc.CPUs})
			}
			all[i].left = append(all[i].left, sc)
		}
	}
	return all
}

// work runs one guest after the other, until no queue is worth another.
func (s *Suite) work(ctx context.Context) error {
	for q, n := s.choose(); q != nil; q, n = s.choose() {
		g := &guest{suite: s, queue: q, machine: q.machine.fork(n)}
		err := g.run(ctx)
		s.leave(q)
		if err != nil {
			return err
		}
	}
	return nil
}

// worthBoot is how many scenarios a queue must have left to justify another guest. Booting and
// translating take as long as two scenarios.
const worthBoot = 3

// choose returns the queue for the next guest and that guest's number, or nil if there is none.
// Each queue gets one, the shortest first; then the longest are shared by all guests, so that these
// end together. Guests with several processors use the host's clock, and would delay each other:
// one runs at a time, and takes the next such queue when it ends.
func (s *Suite) choose() (*queue, int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var best *queue
	most := worthBoot - 1
	for _, q := range s.queues {
		if q.cpus > 1 && (s.wide || q.guests > 0) {
			continue
		}
		if q.guests == 0 {
			best = q
			break
		}
		if share := len(q.left) / (q.guests + 1); share > most {
			best, most = q, share
		}
	}
	if best == nil {
		return nil, 0
	}
	best.guests++
	s.booted++
	s.wide = s.wide || best.cpus > 1
	return best, s.booted
}

// leave says that a guest of the queue has ended.
func (s *Suite) leave(q *queue) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.wide = s.wide && q.cpus <= 1
}

// next takes a scenario from a queue, or returns false if it is empty.
func (s *Suite) next(q *queue) (sc lab.Scenario, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(q.left) == 0 {
		return sc, false
	}
	sc, q.left = q.left[0], q.left[1:]
	return sc, true
}

// print writes lines of one kernel, together.
func (s *Suite) print(m *Machine, lines ...string) {
	prefix := ""
	if len(s.Machines) > 1 {
		prefix = fmt.Sprintf("%-12s| ", m.Kernel.Version())
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, l := range lines {
		fmt.Fprintf(s.Out, "%s%s\n", prefix, l)
	}
}
