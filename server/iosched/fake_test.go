package iosched

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// rig is a disk under synctest that records all calls and completions in order.
type rig struct {
	t    *testing.T
	disk *Scheduler

	mu      sync.Mutex
	events  []string
	refuses bool   // the caller may not wait
	handOff func() // of the last permitted wait
}

func run(t *testing.T, test func(*rig)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		r := &rig{t: t}
		r.disk = New(func(task func()) {
			r.note("worker")
			go task()
		})
		test(r)
	})
}

func (r *rig) note(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events = append(r.events, fmt.Sprintf(format, args...))
}

// take returns the events since the last call, once all goroutines are blocked.
func (r *rig) take() []string {
	synctest.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	events := r.events
	r.events = nil
	return events
}

func (r *rig) expect(want string) {
	r.t.Helper()
	if got := strings.Join(r.take(), ", "); got != want {
		r.t.Errorf("\n got: %s\nwant: %s", got, want)
	}
}

// expectCounts checks how often some events have occurred, in any order.
func (r *rig) expectCounts(want map[string]int) {
	r.t.Helper()
	events := r.take()
	for event, n := range want {
		if got := len(events) - len(slices.DeleteFunc(slices.Clone(events), func(e string) bool { return e == event })); got != n {
			r.t.Errorf("%q occurred %d times, want %d: %q", event, got, n, events)
		}
	}
}

// Blocking implements Caller.
func (r *rig) Blocking(handOff func()) bool {
	r.note("ask")
	r.mu.Lock()
	defer r.mu.Unlock()
	r.handOff = handOff
	return !r.refuses
}

// waiting starts requests in a batch that may wait, and returns when the batch has ended.
func (r *rig) waiting(f *fake, requests ...Request) {
	var b Batch
	b.Begin(r)
	for _, request := range requests {
		f.queue.Start(request, &b)
	}
	b.End()
}

// outcome records its calls.
type outcome struct {
	rig  *rig
	name string
}

func (o outcome) Complete(err error) {
	if err != nil {
		o.rig.note("%s: %s", o.name, strings.SplitN(err.Error(), ":", 2)[0])
	} else {
		o.rig.note("%s done", o.name)
	}
}

func (o outcome) Settle() { o.rig.note("settle %s", o.name) }

// request returns an operation of 4 KiB whose credit is reserved.
func (r *rig) request(op block.Op) Request {
	return Request{
		Context: context.Background(), IO: &block.IO{Op: op, Generation: 7, Length: 4096}, Reserved: op.Mutates(),
		Done: outcome{r, op.String()},
	}
}

func (r *rig) durable() Request {
	request := r.request(block.OpWrite)
	request.Synced = outcome{r, "sync"}
	return request
}

// fake is a replica. Its options must not change while an operation runs.
type fake struct {
	rig   *rig
	queue *Queue

	direct    bool // it posts; otherwise it has a page cache
	uncached  bool // the page cache cannot serve it
	mustQuery bool // TryReserve fails
	full      bool
	clean     bool  // TrySync succeeds
	err       error // of transfers
	syncErr   error
	transfer  time.Duration // the time of a transfer
	flush     time.Duration // and of a sync
	gate      chan struct{} // if set, transfers wait until it is closed

	posted []block.Completion
}

func (r *rig) replica(f *fake) *fake {
	f.rig, f.queue = r, r.disk.Queue(f)
	return f
}

func (f *fake) move(call string) error {
	f.rig.note("%s", call)
	if f.gate != nil {
		<-f.gate
	}
	time.Sleep(f.transfer)
	return f.err
}

func (f *fake) TryReserve(*block.IO) bool {
	f.rig.note("TryReserve")
	return !f.mustQuery && !f.full
}

func (f *fake) Reserve(*block.IO) error {
	if f.rig.note("Reserve"); f.full {
		return fmt.Errorf("full: %w", block.ErrNoSpace)
	}
	return nil
}

func (f *fake) Release(*block.IO) { f.rig.note("Release") }

func (f *fake) Execute(t block.Transfer) (bool, error) {
	name := "Write"
	if t.IO.Op == block.OpRead {
		name = "Read"
	}
	switch {
	case t.Wait == block.WaitForAll:
		return true, f.move(name)
	case t.Wait == block.WaitForMemory && !f.direct && !f.uncached:
		return true, f.move(name + "Cached")
	case t.Wait == block.WaitForMemory || !f.direct:
		return false, nil
	case t.Commit:
		f.rig.note("Commit")
	default:
		f.rig.note("Post")
	}
	f.posted = append(f.posted, t.Done)
	return true, nil
}

func (f *fake) TrySync(g block.Generation) bool { return f.clean && g == 7 }

func (f *fake) Submit(wait bool) {
	posted := f.posted
	f.posted = nil
	f.rig.note("Submit %t", wait)
	complete := func() {
		time.Sleep(f.transfer)
		for _, c := range posted {
			c.Complete(f.err)
			c.Settle()
		}
	}
	if wait {
		complete()
	} else {
		time.AfterFunc(time.Nanosecond, complete)
	}
}

func (f *fake) Sync(_ context.Context, g block.Generation) error {
	f.rig.note("Sync %d", g)
	time.Sleep(f.flush)
	return f.syncErr
}
