package kernel

import (
	"context"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	// noticeTime is how long to wait for the driver to notice closed sockets if no LINK_DEAD event
	// arrives. The driver normally needs a millisecond.
	noticeTime = 100 * time.Millisecond
	watchAgain = time.Second // retry delay after the event subscription fails
)

// deadSockets counts, for each device, the sockets that the driver has reported dead since the last
// reconnect. The driver replaces only those. A socket passed too early is lost, and requests on its
// siblings wait for another request timeout. It also tracks the devices that the watch must scan.
type deadSockets struct {
	mu        sync.Mutex
	count     map[int]int   // by index
	touched   map[int]bool  // indexes with events since the watcher last asked; -1 means all
	changed   chan struct{} // closed and replaced on every event
	listeners int
	ready     chan struct{} // closed once the subscription is active
	stop      context.CancelFunc
}

func newDeadSockets() *deadSockets {
	return &deadSockets{count: make(map[int]int), touched: make(map[int]bool), changed: make(chan struct{})}
}

// listen subscribes to the driver's events until stop is called. It waits up to noticeTime for the
// subscription to become active.
func (d *deadSockets) listen(m *Manager) (stop func()) {
	d.mu.Lock()
	if d.listeners++; d.listeners == 1 {
		var ctx context.Context
		ctx, d.stop = context.WithCancel(m.life)
		// An earlier feed may still be starting, so each one closes only its own channel.
		active := make(chan struct{})
		d.ready = active
		ready := sync.OnceFunc(func() { close(active) })
		m.running.Go(func() { d.feed(ctx, m, ready) })
	}
	ready := d.ready
	d.mu.Unlock()
	wait.SleepOr(context.Background(), noticeTime, ready)
	return sync.OnceFunc(func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		if d.listeners--; d.listeners == 0 {
			d.stop()
		}
	})
}

// feed receives the driver's events until ctx ends.
func (d *deadSockets) feed(ctx context.Context, m *Manager, ready func()) {
	for logged := false; ctx.Err() == nil; {
		err := m.cfg.Kernel.Watch(ctx, func(index int) {
			ready()
			d.note(index)
		})
		if err != nil && ctx.Err() == nil && !logged {
			logged = true
			m.cfg.Log.Warn("cannot receive events from the nbd driver; polling devices every two seconds", "err", err)
		}
		wait.Sleep(ctx, watchAgain)
	}
}

// note records an event for a device index. -1 means that events may have been missed.
func (d *deadSockets) note(index int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if index >= 0 {
		d.count[index]++
	}
	d.touchLocked(index)
}

// touch makes the watch scan a device that was created or reconnected.
func (d *deadSockets) touch(index int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.touchLocked(index)
}

func (d *deadSockets) touchLocked(index int) {
	d.touched[index] = true
	close(d.changed)
	d.changed = make(chan struct{})
}

// next returns the devices to scan, and a channel that is closed when there are more.
func (d *deadSockets) next() (touched map[int]bool, more <-chan struct{}) {
	d.mu.Lock()
	defer d.mu.Unlock()
	touched, d.touched = d.touched, make(map[int]bool)
	return touched, d.changed
}

// wait returns true when the driver has reported n dead sockets of a device, or false after
// noticeTime.
func (d *deadSockets) wait(ctx context.Context, index, n int) bool {
	ctx, cancel := context.WithTimeout(ctx, noticeTime)
	defer cancel()
	for {
		d.mu.Lock()
		enough, changed := d.count[index] >= n, d.changed
		d.mu.Unlock()
		if enough || !wait.SleepOr(ctx, noticeTime, changed) {
			return enough
		}
	}
}

// reset restarts the count for a device that gets new sockets.
func (d *deadSockets) reset(index int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.count, index)
}
