package kernel_test

import (
	"context"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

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
	eventually(t, "the queue fits the limits", within, func() bool {
		q.mu.Lock()
		defer q.mu.Unlock()
		return q.of[v.Backend()] == want
	})
}

func (r *rig) limit(v *kerneltest.Volume, l block.Limits) {
	r.t.Helper()
	a, err := r.md.Attachment(context.Background(), v.Volume)
	if err != nil {
		r.t.Fatal(err)
	}
	a.Limits = l
	r.md.Set(v.Volume, a)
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
		"lowered":                {limits: fewBytes, queue: smallQueue},
		"lifted":                 {},
		"lifted, and state lost": {stateLost: true},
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
					if err := os.Remove(filepath.Join(r.dir, r.records()[0])); err != nil {
						t.Fatal(err)
					}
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
