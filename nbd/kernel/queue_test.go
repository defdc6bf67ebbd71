package kernel_test

import (
	"context"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/nbd/kernel/kerneltest"
	"github.com/gabion-storage/gabion/server/block"
)

// queues is a machine whose devices have adjustable queues.
type queues struct {
	*kerneltest.Fake

	mu      sync.Mutex
	of      map[string]kernel.Queue // by backend
	changes int
	refuse  error
	freeze  func() // if set, what a change waits for
}

func (r *rig) queues() *queues { return &queues{Fake: r.f, of: map[string]kernel.Queue{}} }

func (q *queues) use(c *kernel.Config) { c.Kernel = q }

func (q *queues) SetQueue(_ int, backend string, to kernel.Queue) error {
	if q.freeze != nil {
		q.freeze()
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.changes++; q.refuse == nil {
		q.of[backend] = to
	}
	return q.refuse
}

func (q *queues) await(t *testing.T, v *kerneltest.Volume, within time.Duration, want kernel.Queue) {
	t.Helper()
	testkit.Eventually(t, within, "the queue fits the limits", func() bool {
		q.mu.Lock()
		defer q.mu.Unlock()
		return q.of[v.Backend()] == want
	})
}

func (r *rig) limit(v *kerneltest.Volume, l block.Limits) {
	r.t.Helper()
	a, err := r.md.Attachment(context.Background(), v.Volume)
	testkit.Check(r.t, err)
	a.Limits = l
	r.md.Set(v.Volume, a)
}

func (r *rig) loseState() {
	r.t.Helper()
	testkit.Check(r.t, os.Remove(filepath.Join(r.dir, r.records()[0])))
}

var (
	fewRequests = block.Limits{IOPS: 100}
	shortQueue  = kernel.Queue{Depth: 5, RequestKiB: 1280}
	fewBytes    = block.Limits{Throughput: 5 << 20}
	smallQueue  = kernel.Queue{Depth: 4, RequestKiB: 64}
)

func TestQueueFollowsTheLimits(t *testing.T) {
	bubble(t, func(t *testing.T, r *rig) {
		q := r.queues()
		m, stop := r.run(q.use)
		defer stop()
		v := r.volume()
		r.limit(v, fewRequests)
		d := r.attach(m, v)
		q.await(t, v, 0, shortQueue)
		l := r.load(d.Index)
		for _, step := range []struct {
			limits block.Limits
			queue  kernel.Queue
		}{{fewBytes, smallQueue}, {}, {fewRequests, shortQueue}, {}} {
			r.limit(v, step.limits)
			m.Moved(v.Volume)
			q.await(t, v, 100*time.Millisecond, step.queue)
		}
		l.end(t, 100*time.Millisecond)
		time.Sleep(5 * time.Minute)
		if stop(); q.changes != 5 {
			t.Errorf("the queue was changed %d times", q.changes)
		}
	})
}

func TestQueueWithoutLimitsIsLeftAlone(t *testing.T) {
	bubble(t, func(t *testing.T, r *rig) {
		q := r.queues()
		m, stop := r.run(q.use)
		defer stop()
		r.attach(m, r.volume())
		time.Sleep(5 * time.Minute)
		r.loseState()
		time.Sleep(5 * time.Minute)
		if stop(); q.changes != 0 {
			t.Errorf("the queue was changed %d times", q.changes)
		}
	})
}

func TestQueueFollowsChangesDuringARestart(t *testing.T) {
	for name, c := range map[string]struct {
		limits    block.Limits
		queue     kernel.Queue
		stateLost bool
	}{
		"lowered":                 {limits: fewBytes, queue: smallQueue},
		"lifted":                  {},
		"lowered, and state lost": {limits: fewBytes, queue: smallQueue, stateLost: true},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T, r *rig) {
				q := r.queues()
				m, stop := r.run(q.use)
				v := r.volume()
				r.limit(v, fewRequests)
				r.attach(m, v)
				stop()
				r.limit(v, c.limits)
				if c.stateLost {
					r.loseState()
				}
				_, stop = r.run(q.use)
				defer stop()
				q.await(t, v, 65*time.Second, c.queue)
			})
		})
	}
}

func TestRefusedQueueChangeIsRetried(t *testing.T) {
	bubble(t, func(t *testing.T, r *rig) {
		q := r.queues()
		q.refuse = block.ErrPrecondition
		m, stop := r.run(q.use)
		defer stop()
		v := r.volume()
		r.limit(v, fewRequests)
		r.attach(m, v)
		q.mu.Lock()
		q.refuse = nil
		q.mu.Unlock()
		q.await(t, v, 65*time.Second, shortQueue)
	})
}

func TestLimitIsLiftedAfterTheStateIsLost(t *testing.T) {
	bubble(t, func(t *testing.T, r *rig) {
		q := r.queues()
		m, stop := r.run(q.use)
		defer stop()
		v := r.volume()
		r.limit(v, fewRequests)
		r.attach(m, v)
		r.loseState()
		time.Sleep(5 * time.Minute)
		r.limit(v, block.Limits{})
		m.Moved(v.Volume)
		q.await(t, v, time.Second, kernel.Queue{})
	})
}

// The change waits for a request that only a reconnect can complete.
func TestServerDiesDuringQueueChange(t *testing.T) {
	bubble(t, func(t *testing.T, r *rig) {
		q := r.queues()
		m, stop := r.run(q.use)
		defer stop()
		v := r.volume(r.one, r.two)
		r.attachment(v, oneHost, another)
		d := r.attach(m, v)
		time.Sleep(time.Second) // the watcher learns of the device
		q.freeze = func() {
			r.one.Kill()
			if err := <-r.f.Start(d.Index); err != nil {
				t.Error(err)
			}
		}
		r.limit(v, fewRequests)
		m.Moved(v.Volume)
		q.await(t, v, timer+time.Second, shortQueue)
	})
}

// A change would freeze the device behind the parked request, although the others are answered.
func TestQueueChangeAwaitsAParkedRequest(t *testing.T) {
	for name, restart := range map[string]bool{"running": false, "restarted": true} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T, r *rig) {
				q := r.queues()
				m, stop := r.run(q.use)
				defer func() { stop() }()
				v := r.volume()
				d := r.attach(m, v)
				time.Sleep(time.Minute)
				reads := r.load(d.Index)
				write, release := r.f.StartParked(d.Index)
				time.Sleep(timer + time.Second)
				if restart {
					stop()
					m, stop = r.run(q.use)
				}
				r.limit(v, fewRequests)
				for range 40 { // at every stage of the resends
					time.Sleep(700 * time.Millisecond)
					m.Moved(v.Volume)
				}
				q.mu.Lock()
				if q.changes > 0 {
					t.Error("the queue was changed while a request was parked")
				}
				q.mu.Unlock()
				release()
				if err := <-write; err != nil {
					t.Error(err)
				}
				q.await(t, v, 10*time.Second, shortQueue)
				reads.end(t, timer)
			})
		})
	}
}

// busy is a machine whose devices always have a request in flight.
type busy struct{ *queues }

func (busy) InFlight(int) int { return 1 }

func TestQueueOfABusyDeviceIsChanged(t *testing.T) {
	bubble(t, func(t *testing.T, r *rig) {
		q := r.queues()
		m, stop := r.run(func(c *kernel.Config) { c.Kernel = busy{q} })
		defer stop()
		v := r.volume()
		l := r.load(r.attach(m, v).Index)
		r.limit(v, fewRequests)
		m.Moved(v.Volume)
		q.await(t, v, 20*time.Second, shortQueue)
		r.limit(v, fewBytes)
		m.Moved(v.Volume)
		q.await(t, v, 100*time.Millisecond, smallQueue) // the sockets are old enough by now
		l.end(t, 100*time.Millisecond)
	})
}

// discards is a machine with one device, whose discard limit lasts until a resize.
type discards struct {
	*kerneltest.Fake
	limitedAt atomic.Int64 // the device's size then
}

func (d *discards) LacksDiscardLimit(index int) bool {
	n, err := d.Node(index)
	return err == nil && n.Size != d.limitedAt.Load()
}

func (d *discards) LimitDiscards(index int, _ string) error {
	n, err := d.Node(index)
	d.limitedAt.Store(n.Size)
	return err
}

func TestDiscardsAreLimitedAfterARestartAndAResize(t *testing.T) {
	bubble(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		v, k := r.volume(), &discards{Fake: r.f}
		d := r.attach(m, v)
		stop()
		m, stop = r.run(func(c *kernel.Config) { c.Kernel = k })
		defer stop()
		limited := func() bool { return !k.LacksDiscardLimit(d.Index) }
		testkit.Eventually(t, 2*time.Minute, "the limit after the restart", limited)
		r.f.Change(func() { v.Size = 3 * gib })
		r.attachment(v, oneHost)
		_, err := m.Resize(t.Context(), v.Volume, 3*gib)
		testkit.Check(t, err)
		testkit.Eventually(t, 10*time.Second, "the limit after the resize", limited)
	})
}
