package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// patience limits every wait for which the product promises no time.
const patience = 2 * time.Minute

// run is one execution of the test. Its methods return no errors: the first failure cancels ctx,
// and every goroutine ends at its next check.
type run struct {
	t       *testing.T
	ctx     context.Context
	cancel  context.CancelCauseFunc
	tasks   sync.WaitGroup
	began   time.Time
	dir     string
	journal *os.File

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
	journal, err := os.Create(filepath.Join(dir, "chaos.log"))
	testkit.Check(t, err)
	defer journal.Close()
	ctx, stop := signal.NotifyContext(t.Context(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	r := &run{t: t, dir: dir, journal: journal, began: time.Now(), completed: map[string]int{}}
	r.ctx, r.cancel = context.WithCancelCause(ctx)
	defer r.stopCluster()

	<-r.start(r.scenario)
	failure := context.Cause(r.ctx)
	r.cancel(nil)
	if failure != nil {
		r.note("FAILED: %v", failure)
		t.Errorf("%v\n%s", failure, r.saveEvidence())
	}
	r.resumeDisks() // a task may be waiting for one
	r.tasks.Wait()
}

func (r *run) scenario() {
	plan, err := schedule(*seedFlag, *faultsFlag, *lengthFlag)
	r.must(err)
	promises, err := readPromises()
	r.must(err)
	r.pauseLimit.Store(int64(promises[plan[0].name].limit))
	r.startCluster()
	r.steady = r.create("steady", 3)
	r.quiet = r.create("quiet", 3)
	load := []<-chan struct{}{r.start(r.writeSteadily), r.start(func() { r.drainDisks(r.random(3)) })}
	for i := range uint64(3) {
		u := r.newUser(fmt.Sprint("u", i+1), r.random(10+i))
		r.users = append(r.users, u)
		load = append(load, r.start(u.work))
	}
	r.report("the cluster and its load are running")
	r.injectAll(plan, promises)
	r.await("every kind of operation has run", r.allOperationsRan)
	r.stopping.Store(true)
	for _, done := range load {
		r.join(done)
	}
	r.awaitAllIsWell()
	r.verifyEverything()
	r.report("%d requests and these operations matched the model: %v", r.requests.Load(), r.completed)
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
			r.failf("%s: %w", f.name, err)
		}
	}
	for _, f := range faults {
		if seen, p := pauses[f.name], promises[f.name]; seen != nil {
			r.report("%s: median pause %v of %v; typical %v, limit %v", f.name, median(seen), seen, p.typical, p.limit)
		}
	}
}

// random returns one of the seed's independent streams.
func (r *run) random(stream uint64) *rand.Rand { return rand.New(rand.NewPCG(*seedFlag, stream)) }

func pick[T any](random *rand.Rand, list []T) T { return list[random.IntN(len(list))] }

// start runs a task in the background. The channel is closed when it has ended.
func (r *run) start(task func()) <-chan struct{} {
	done := make(chan struct{})
	r.tasks.Go(func() {
		defer close(done)
		task()
	})
	return done
}

func (r *run) join(done <-chan struct{}) {
	<-done
	r.must(r.ctx.Err())
}

// must fails the run and ends the calling task if there is an error.
func (r *run) must(err error) {
	if err != nil {
		r.cancel(err)
		runtime.Goexit()
	}
}

func (r *run) failf(format string, args ...any) { r.must(fmt.Errorf(format, args...)) }

// note writes to the journal only.
func (r *run) note(format string, args ...any) {
	fmt.Fprintln(r.journal, time.Now().UTC().Format("15:04:05.000"), fmt.Sprintf(format, args...))
}

// report also writes to the test's output.
func (r *run) report(format string, args ...any) {
	r.note(format, args...)
	fmt.Fprintf(r.t.Output(), "%4.0fs %s\n", time.Since(r.began).Seconds(), fmt.Sprintf(format, args...))
}

// pass lets time pass, to pace the load or to give a fault its duration.
func (r *run) pass(d time.Duration) {
	select {
	case <-time.After(d):
	case <-r.ctx.Done():
		runtime.Goexit()
	}
}

// await polls until check returns nil.
func (r *run) await(what string, check func() error) {
	for began := time.Now(); ; r.pass(500 * time.Millisecond) {
		err := check()
		if err == nil {
			return
		}
		if time.Since(began) > patience {
			r.failf("not within %v: %s: %w", patience, what, err)
		}
	}
}
