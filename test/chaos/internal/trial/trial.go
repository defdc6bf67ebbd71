// Package trial has what the runs of `make chaos` share: isolation, tasks, a journal and the CLI.
package trial

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// Timeout limits every wait for which the product promises no time.
const Timeout = 2 * time.Minute

// Trial is one run on one cluster. The first failure cancels Ctx, and every task ends at its next
// check.
type Trial struct {
	Ctx     context.Context
	Cancel  context.CancelCauseFunc
	Dir     string
	Servers func() []string // their metadata addresses
	Env     []string        // of the CLI

	tasks   sync.WaitGroup
	began   time.Time
	journal *os.File
	out     io.Writer
}

// New returns a trial whose journal is chaos.log in dir.
func New(ctx context.Context, t *testing.T, dir string) *Trial {
	journal, err := os.Create(filepath.Join(dir, "chaos.log"))
	testkit.Check(t, err)
	t.Cleanup(func() { testkit.Check(t, journal.Close()) })
	r := &Trial{Dir: dir, journal: journal, out: t.Output(), began: time.Now()}
	r.Ctx, r.Cancel = context.WithCancelCause(ctx)
	return r
}

// Run runs the main task, cancels all others, and returns the first failure.
func (r *Trial) Run(scenario func()) error {
	<-r.Start(scenario)
	failure := context.Cause(r.Ctx)
	r.Cancel(nil)
	if failure != nil {
		r.Note("FAILED: %v", failure)
	}
	return failure
}

// Wait waits for the tasks that Run has cancelled.
func (r *Trial) Wait() { r.tasks.Wait() }

// Start runs a task in the background. The channel is closed when it has ended.
func (r *Trial) Start(task func()) <-chan struct{} {
	done := make(chan struct{})
	r.tasks.Go(func() {
		defer close(done)
		task()
	})
	return done
}

// Join waits for a task.
func (r *Trial) Join(done <-chan struct{}) {
	<-done
	r.Must(r.Ctx.Err())
}

// Must fails the run and ends the calling task if there is an error.
func (r *Trial) Must(err error) {
	if err != nil {
		r.Cancel(err)
		runtime.Goexit()
	}
}

// Failf fails the run and ends the calling task.
func (r *Trial) Failf(format string, args ...any) { r.Must(fmt.Errorf(format, args...)) }

// Note writes to the journal only.
func (r *Trial) Note(format string, args ...any) {
	fmt.Fprintln(r.journal, time.Now().UTC().Format("15:04:05.000"), fmt.Sprintf(format, args...))
}

// Report also writes to the test's output.
func (r *Trial) Report(format string, args ...any) {
	r.Note(format, args...)
	fmt.Fprintf(r.out, "%4.0fs %s\n", time.Since(r.began).Seconds(), fmt.Sprintf(format, args...))
}

// Pass lets time pass, to pace the load or to give a fault its duration.
func (r *Trial) Pass(d time.Duration) {
	select {
	case <-time.After(d):
	case <-r.Ctx.Done():
		runtime.Goexit()
	}
}

// Await polls until check returns nil.
func (r *Trial) Await(what string, check func() error) {
	for began := time.Now(); ; r.Pass(500 * time.Millisecond) {
		err := check()
		if err == nil {
			return
		}
		if time.Since(began) > Timeout {
			r.Failf("not within %v: %s: %w", Timeout, what, err)
		}
	}
}
