package kernel

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	scanEvery  = 2 * time.Second
	checkEvery = time.Minute      // interval of a device's metadata check, ± one third
	checkSoon  = 5 * time.Second  // interval while working sockets await replacement
	maxChecks  = 8                // concurrent metadata checks
	logAgain   = time.Minute      // log interval for an unchanged error
	logOther   = 10 * time.Second // log interval for a changed error
)

// Run keeps the devices connected until ctx ends. It adopts existing devices, including those of
// other processes, reconnects them indefinitely when their sockets die, and disconnects those that
// have failed permanently. Call it once.
func (m *Manager) Run(ctx context.Context) {
	w := &watch{m: m, supervisors: make(map[block.VolumeID]bool), checks: make(chan struct{}, maxChecks)}
	defer m.deadSockets.listen(m)()
	w.running.Go(func() { w.observe(ctx) })
	tick := time.Tick(scanEvery)
	for all := true; ctx.Err() == nil; {
		touched, more := m.deadSockets.next()
		scan := w.scanAll
		if !all && !touched[-1] {
			scan = func(ctx context.Context) error { return w.scan(ctx, touched) }
		}
		err := scan(ctx)
		if err != nil {
			m.cfg.Log.Error("cannot list devices", "err", err)
		}
		select {
		case <-more:
			all = err != nil // otherwise the touched devices would be forgotten
		case <-tick:
			all = true
		case <-ctx.Done():
		}
	}
	w.running.Wait()
	w.unblock(ctx)
}

// Moved reports that a volume's primary may have changed. Its device, if any, is
// checked immediately instead of within a minute.
func (m *Manager) Moved(id block.VolumeID) {
	if m.conditions.checkNow(id) {
		m.deadSockets.touch(-1)
	}
}

// Stalled returns the volumes whose devices have had no connection, or have waited for a reply, for
// longer than limit. It knows only what Run has observed.
func (m *Manager) Stalled(limit time.Duration) []block.VolumeID {
	return m.conditions.volumes(func(k *memory) bool {
		return (k.phase == phaseConnected || k.phase == phaseMoving) && time.Since(k.served) > limit
	})
}

// unblock removes the request timeouts of blocked devices. Without a manager, the driver would close
// their sockets, and nothing would replace those.
func (w *watch) unblock(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), endTimeout)
	defer cancel()
	for _, id := range w.m.conditions.unblock() {
		w.startSupervisor(ctx, id)
	}
	w.running.Wait()
}

// observe samples the connected devices until ctx ends.
func (w *watch) observe(ctx context.Context) {
	for wait.Sleep(ctx, stall.Tick) {
		w.mu.Lock()
		connected := w.connected
		w.mu.Unlock()
		for _, r := range connected {
			_ = w.m.observe(r) // closed sockets start a supervisor
		}
	}
}

// watch is the state of one call of Run.
type watch struct {
	m       *Manager
	checks  chan struct{} // cap maxChecks
	running sync.WaitGroup
	policy  tlsPolicy // as of the last scanAll; only scans use it

	mu sync.Mutex
	// Devices with live sockets at the last scan, by backend. Only scans replace the map, and it is
	// never modified in place.
	connected   map[string]*record
	supervisors map[block.VolumeID]bool // volumes with a running supervisor
}

// scanAll starts a supervisor for each volume that needs one.
func (w *watch) scanAll(ctx context.Context) error {
	w.policy = w.m.policy()
	listed := time.Now()
	places, err := w.m.cfg.Kernel.Places()
	if err != nil {
		return err
	}
	present, connected := make(map[string]bool), make(map[string]*record)
	for _, p := range places {
		if _, ours := ParseBackend(p.Backend); ours && p.Configured {
			present[p.Backend] = true
			if err := w.inspect(ctx, p, connected); err != nil {
				return err
			}
		}
	}
	w.publish(connected)
	w.m.conditions.prune(present, listed)
	return w.superviseLeftovers(ctx, present)
}

// scan is scanAll for the given indexes. Its cost does not depend on the number of other devices.
func (w *watch) scan(ctx context.Context, touched map[int]bool) error {
	connected := maps.Clone(w.connected)
	maps.DeleteFunc(connected, func(_ string, r *record) bool { return touched[r.Index] })
	for index := range touched {
		n, err := w.m.cfg.Kernel.Node(index)
		if errors.Is(err, block.ErrNotFound) {
			continue
		}
		if err != nil {
			return err
		}
		if err := w.inspect(ctx, n.Place, connected); err != nil {
			return err
		}
	}
	w.publish(connected)
	return nil
}

// inspect checks one device, starts a supervisor if needed, and adds it to connected if its record
// says so.
func (w *watch) inspect(ctx context.Context, p Place, connected map[string]*record) error {
	i, ours := ParseBackend(p.Backend)
	if !ours || !p.Configured {
		return nil
	}
	r, err := w.m.state.load(i)
	if err != nil && !errors.Is(err, block.ErrCorrupt) {
		return err
	}
	if w.needed(p, r) {
		w.startSupervisor(ctx, i.Volume)
	}
	if r != nil && r.Phase == phaseConnected && r.Index == p.Index {
		connected[p.Backend] = r
	}
	return nil
}

func (w *watch) publish(connected map[string]*record) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.connected = connected
}

// superviseLeftovers starts supervisors for records without a device, which remain after a
// disconnect or an interrupted attach.
func (w *watch) superviseLeftovers(ctx context.Context, present map[string]bool) error {
	kept, err := w.m.state.list("")
	if err != nil {
		return err
	}
	for _, i := range kept {
		if !present[i.Backend()] {
			w.startSupervisor(ctx, i.Volume)
		}
	}
	return nil
}

// needed reports whether a device needs a supervisor.
func (w *watch) needed(p Place, r *record) (yes bool) {
	var at phase // empty without a record
	if r != nil {
		at = r.Phase
	}
	w.m.conditions.with(p.Backend, func(k *memory) {
		if k.phase != at {
			// Another process, possibly dead by now, may have changed it, or the record is lost.
			k.phase, k.upToDate = at, false
		}
		now := time.Now()
		if k.nextCheck.IsZero() { // spread the first checks after a restart
			k.nextCheck = now.Add(rand.N(checkEvery))
		}
		if k.served.IsZero() {
			k.served = now
		}
		yes = !now.Before(k.nextCheck) || !k.upToDate
	})
	if yes || r == nil || r.Index != p.Index || r.Phase == phaseEnding {
		return yes
	}
	sockets := w.m.sockets(r)
	if w.policy.switches(r) || r.keysAging(sockets) || w.m.unguarded(r) {
		w.m.conditions.checkWithin(r, checkSoon)
	}
	return w.m.needsOtherTimeouts(r) || r.Phase != phaseConnected || !established(sockets) || r.keysExhausted(sockets)
}

// startSupervisor starts a supervisor, unless the volume has one.
func (w *watch) startSupervisor(ctx context.Context, id block.VolumeID) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.supervisors[id] {
		return
	}
	w.supervisors[id] = true
	w.running.Go(func() {
		k := &supervisor{w: w, id: id, inquiries: make(map[string]*inquiry)}
		k.run(ctx)
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.supervisors, id)
		// Rescan, because events during this supervisor's run did not start another.
		for _, index := range k.indexes {
			w.m.deadSockets.touch(index)
		}
	})
}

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
