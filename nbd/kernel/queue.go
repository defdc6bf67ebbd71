package kernel

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// drainTime is how long a full queue may take at the volume's limits. It is half of what the
	// primary allows, so that two nodes can share a volume.
	drainTime = block.MaxThrottleDelay / 2

	minDepth = 4   // the kernel's smallest nr_requests
	maxDepth = 128 // the driver's tags per queue
	// preferredKiB is the request size below which depth is given up instead.
	preferredKiB = 128
	pageKiB      = 4

	queueChangeWait = time.Second             // a change that takes longer continues in the background
	queueIdleWait   = 500 * time.Millisecond  // how long a change waits for an idle moment
	timerSlack      = 1500 * time.Millisecond // the kernel rounds request timers up to whole seconds
)

// Queue bounds the requests that a device has in flight. The zero value is the default.
type Queue struct {
	Depth      int64 // requests per hardware queue; a device has one for each connection
	RequestKiB int64 // the largest read or write
}

// QueueSetter is a Kernel that can bound a device's queue.
type QueueSetter interface {
	// SetQueue changes the queue of the device with this backend. It waits until the requests in
	// flight are answered. No other method may wait for it, and neither may the process's exit.
	SetQueue(index int, backend string, q Queue) error
}

// queueFor returns the largest queue that drains within drainTime. Requests stay large enough to
// reach the throughput limit within the IOPS limit.
func queueFor(l block.Limits, connections int) Queue {
	perQueue := func(rate int64) int64 { return rate / int64(time.Second/drainTime) / int64(connections) }
	q := Queue{Depth: maxDepth, RequestKiB: wantedKiB}
	if l.IOPS > 0 {
		q.Depth = min(q.Depth, perQueue(l.IOPS))
	}
	if l.Throughput > 0 {
		kib := perQueue(l.Throughput) >> 10
		size := max(kib/max(q.Depth, minDepth), preferredKiB)
		q.RequestKiB = max(min(size, kib/minDepth, wantedKiB)/pageKiB, 1) * pageKiB
		q.Depth = min(q.Depth, kib/q.RequestKiB)
	}
	if q.Depth = max(q.Depth, minDepth); q == (Queue{maxDepth, wantedKiB}) {
		return Queue{}
	}
	return q
}

// fitQueue adapts a device's queue to its volume's limits; see DESIGN.md. It returns an error only
// if the device does not respond. Whatever is left to do, the next metadata check continues.
func (m *Manager) fitQueue(ctx context.Context, r *record, l block.Limits) error {
	setter, ok := m.cfg.Kernel.(QueueSetter)
	want := queueFor(l, r.Connections)
	if !ok || want == (Queue{}) && !r.Bounded {
		return nil
	}
	if m.conditions.queue(r) != (queueState{want, queueSet}) {
		m.conditions.checkWithin(r, checkSoon)
		if m.mayBeParked(ctx, r) {
			return nil
		}
		if err := m.answers(ctx, r, false, answerTime); err != nil {
			return err
		}
		if !r.Bounded {
			r.Bounded = true
			m.write(r)
		}
		m.setQueue(ctx, setter, r, want)
	}
	if m.conditions.queue(r) == (queueState{Queue{}, queueSet}) {
		r.Bounded = false
		m.write(r)
	}
	return nil
}

// mayBeParked reports whether the server may be holding a request indefinitely. Such a request
// times out again and again, and the driver closes its socket each time. After a reconnect this
// takes up to two timeouts: one on the old socket, and one on the new.
func (m *Manager) mayBeParked(ctx context.Context, r *record) bool {
	if m.conditions.sessionAge(r) > 2*(r.Timeout+timerSlack) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, queueIdleWait)
	defer cancel()
	return !m.awaitIdle(ctx, r.Index)
}

// setQueue changes the queue unless an earlier change is still waiting. It waits only briefly,
// because the change may need a reconnect, and that needs the volume's lock.
func (m *Manager) setQueue(ctx context.Context, setter QueueSetter, r *record, want Queue) {
	if m.conditions.queue(r).progress == queueChanging {
		return
	}
	device, done := *r, make(chan struct{})
	m.conditions.setQueue(r, queueState{want, queueChanging})
	m.running.Go(func() {
		defer close(done)
		r, result := &device, queueState{want, queueSet}
		if err := setter.SetQueue(r.Index, r.Backend(), want); err != nil {
			if result = (queueState{}); m.conditions.mayWarn(r) {
				m.cfg.Log.Warn("cannot adapt a device's queue to its rate limits, so it may exceed them", "volume_id", r.Volume, "device", r.path(), "err", err)
			}
		}
		m.conditions.setQueue(r, result)
	})
	wait.SleepOr(ctx, queueChangeWait, done)
}

// queueState is this process's last change of a device's queue.
type queueState struct {
	Queue
	progress queueProgress
}

type queueProgress uint8

const (
	queueUnknown queueProgress = iota
	queueChanging
	queueSet
)

func (c *conditions) queue(r *record) (s queueState) {
	c.with(r.Backend(), func(m *memory) { s = m.queue })
	return s
}

func (c *conditions) setQueue(r *record, s queueState) {
	c.with(r.Backend(), func(m *memory) { m.queue = s })
}
