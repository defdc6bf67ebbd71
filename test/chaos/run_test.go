package chaos

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/test/chaos/internal/trial"
)

const timeout = trial.Timeout

// run is one execution of the test. Its methods return no errors, but fail the trial.
type run struct {
	*trial.Trial
	t *testing.T

	nodes  []*node
	steady *volume // written throughout, and never changed by a command
	quiet  *volume // attached throughout, and written only by the faults that revert disks
	users  []*user

	rollbacks  int64
	failover   bool         // the current fault must hit the steady volume's primary
	pauseLimit atomic.Int64 // of a request, in nanoseconds; it also holds before and after its fault

	victim   atomic.Pointer[node] // the server with a fault, if any
	calm     atomic.Bool          // no new operation starts, so that the status can become clean
	active   atomic.Int64         // operations in progress
	draining atomic.Bool
	pinned   atomic.Bool // no drain may start that would move the quiet volume
	stopping atomic.Bool
	requests atomic.Int64
	sessions atomic.Int64

	mu           sync.Mutex
	completed    map[string]int // operations by name
	longestPause time.Duration  // of a request, since the current fault began
}

func runChaos(t *testing.T, dir string) {
	ctx, stop := signal.NotifyContext(t.Context(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	r := &run{Trial: trial.New(ctx, t, dir), t: t, completed: map[string]int{}}
	defer r.stopCluster()

	if failure := r.Run(r.scenario); failure != nil {
		t.Errorf("%v\n%s", failure, r.saveEvidence())
	}
	r.resumeDisks() // a task may be waiting for one
	r.Wait()
}

func (r *run) scenario() {
	plan, err := schedule(*seedFlag, *faultsFlag, *lengthFlag)
	r.Must(err)
	promises, err := readPromises()
	r.Must(err)
	r.pauseLimit.Store(int64(promises[plan[0].name].limit))
	r.startCluster()
	r.steady = r.create("steady", 3)
	r.quiet = r.create("quiet", 3)
	load := []<-chan struct{}{r.Start(r.writeSteadily), r.Start(func() { r.drainDisks(r.random(3)) })}
	for i := range uint64(3) {
		u := r.newUser(fmt.Sprint("u", i+1), r.random(10+i))
		r.users = append(r.users, u)
		load = append(load, r.Start(u.work))
	}
	r.Report("the cluster and its load are running")
	r.injectAll(plan, promises)
	r.Await("every kind of operation has run", r.allOperationsRan)
	r.stopping.Store(true)
	for _, done := range load {
		r.Join(done)
	}
	r.awaitAllIsWell()
	r.verifyEverything()
	r.Report("%d requests and these operations matched the model: %v", r.requests.Load(), r.completed)
}

// injectAll runs the faults, and checks their median pauses.
func (r *run) injectAll(plan []fault, promises map[string]promise) {
	pauses := map[string][]time.Duration{}
	firstCrash := slices.IndexFunc(plan, func(f fault) bool { return slices.Contains(crashes, f.name) })
	for i, f := range plan {
		r.failover = i == firstCrash
		r.pauseLimit.Store(int64(promises[f.name].limit))
		var err error
		// A repetition makes the same choices, so it hits a server in the same role.
		pauses[f.name], err = promises[f.name].measure(pauses[f.name], func() time.Duration {
			return r.inject(f, r.random(100+uint64(i)))
		})
		if err != nil {
			r.Failf("%s: %w", f.name, err)
		}
	}
	for _, f := range faults {
		if seen, p := pauses[f.name], promises[f.name]; seen != nil {
			r.Report("%s: median pause %v of %v; typical %v, limit %v", f.name, median(seen), seen, p.typical, p.limit)
		}
	}
}

// random returns one of the seed's independent streams.
func (r *run) random(stream uint64) *rand.Rand { return rand.New(rand.NewPCG(*seedFlag, stream)) }

func pick[T any](random *rand.Rand, list []T) T { return list[random.IntN(len(list))] }
