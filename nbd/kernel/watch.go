package kernel

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

const (
	pulseEvery = 250 * time.Millisecond
	scanEvery  = 2 * time.Second
	lookEvery  = time.Minute      // interval of a device's metadata check, ± one third
	lookSoon   = 5 * time.Second  // interval while working sockets await replacement
	maxLooks   = 8                // concurrent metadata checks
	tellAgain  = time.Minute      // log interval for an unchanged error
	tellOther  = 10 * time.Second // log interval for a changed error
)

// Run keeps the devices connected until ctx ends. It adopts existing devices, including those of
// other processes, reconnects them indefinitely when their sockets die, and disconnects those that
// have failed permanently. Call it once.
func (m *Manager) Run(ctx context.Context) error {
	w := &watch{m: m, supervisors: make(map[block.VolumeID]bool), looks: make(chan struct{}, maxLooks)}
	defer m.deadSockets.listen(m)()
	w.running.Go(func() { w.feel(ctx) })
	tick := time.NewTicker(scanEvery)
	defer tick.Stop()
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
		case <-tick.C:
			all = true
		case <-ctx.Done():
		}
	}
	w.running.Wait()
	return nil
}

// Moved reports that a volume's primary or rate limits may have changed. Its device, if any, is
// checked immediately instead of within a minute.
func (m *Manager) Moved(id block.VolumeID) {
	if m.conditions.hasten(id) {
		m.deadSockets.touch(-1)
	}
}

// feel detects unresponsive servers before the driver's request timeout (T) expires. The driver
// would only resend the request on another silent socket, where it would wait another T after that
// socket is destroyed.
func (w *watch) feel(ctx context.Context) {
	tick := time.NewTicker(pulseEvery)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		w.mu.Lock()
		well := w.well
		w.mu.Unlock()
		for _, r := range well {
			if w.silent(r) {
				w.keep(ctx, r.Volume)
			}
		}
	}
}

// silent reports whether requests have waited three quarters of the request timeout without any
// reply, or the driver is leaving replies unread in a socket.
func (w *watch) silent(r *record) (yes bool) {
	waiting := w.m.cfg.Kernel.InFlight(r.Index) > 0
	var sockets []SocketInfo
	if waiting {
		sockets = w.m.sockets(r)
	}
	sum := taken(sockets)
	w.m.conditions.with(r.Backend(), func(k *memory) {
		now := time.Now()
		if k.session != 0 && k.session != r.Session { // another process has reconnected it
			k.progress, k.hearing = now.Add(r.Timeout), hearing{}
		}
		if k.session != r.Session {
			k.session, k.since = r.Session, now
		}
		if !waiting || sum != k.taken || k.progress.IsZero() {
			k.taken = sum
			if now.After(k.progress) {
				k.progress = now
			}
		}
		yes = now.Sub(k.progress) >= r.Timeout*3/4 || k.hearing.receiverStalled(sockets)
		k.silent = yes
	})
	return yes
}

// watch is the state of one call of Run.
type watch struct {
	m       *Manager
	looks   chan struct{} // cap maxLooks
	running sync.WaitGroup
	policy  tlsPolicy // as of the last scanAll; only scans use it

	mu sync.Mutex
	// Devices with live sockets at the last scan, by backend. Only scans replace the map, and it is
	// never modified in place.
	well        map[string]*record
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
	there, well := make(map[string]bool), make(map[string]*record)
	for _, p := range places {
		if _, ours := ParseBackend(p.Backend); ours && p.Configured {
			there[p.Backend] = true
			if err := w.see(ctx, p, well); err != nil {
				return err
			}
		}
	}
	w.publish(well)
	w.m.conditions.prune(there, listed)
	return w.finishCutOff(ctx, there)
}

// scan is scanAll for the given indexes. Its cost does not depend on the number of other devices.
func (w *watch) scan(ctx context.Context, touched map[int]bool) error {
	well := maps.Clone(w.well)
	maps.DeleteFunc(well, func(_ string, r *record) bool { return touched[r.Index] })
	for index := range touched {
		n, err := w.m.cfg.Kernel.Node(index)
		if errors.Is(err, block.ErrNotFound) {
			continue
		}
		if err != nil {
			return err
		}
		if err := w.see(ctx, n.Place, well); err != nil {
			return err
		}
	}
	w.publish(well)
	return nil
}

// see checks one device, starts a supervisor if needed, and adds the device to well if it is
// connected.
func (w *watch) see(ctx context.Context, p Place, well map[string]*record) error {
	i, ours := ParseBackend(p.Backend)
	if !ours || !p.Configured {
		return nil
	}
	r, err := w.m.state.load(i)
	if err != nil && !errors.Is(err, block.ErrCorrupt) {
		return err
	}
	if w.needed(p, r) {
		w.keep(ctx, i.Volume)
	}
	if r != nil && r.Phase == phaseConnected && r.Index == p.Index {
		well[p.Backend] = r
	}
	return nil
}

func (w *watch) publish(well map[string]*record) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.well = well
}

// finishCutOff starts supervisors for records without a device, which remain after a disconnect or
// an interrupted attach.
func (w *watch) finishCutOff(ctx context.Context, there map[string]bool) error {
	kept, err := w.m.state.list("")
	if err != nil {
		return err
	}
	for _, i := range kept {
		if !there[i.Backend()] {
			w.keep(ctx, i.Volume)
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
			k.phase, k.settled = at, false
		}
		now := time.Now()
		if k.nextLook.IsZero() { // spread the first checks after a restart
			k.nextLook = now.Add(rand.N(lookEvery))
		}
		yes = !now.Before(k.nextLook) || !k.settled
	})
	if yes || r == nil || r.Index != p.Index || r.Phase == phaseEnding {
		return yes
	}
	sockets := w.m.sockets(r)
	if w.policy.switches(r) || r.keysAging(sockets) {
		w.m.conditions.lookWithin(r, lookSoon)
	}
	return r.Hasty || r.Phase != phaseConnected || !established(sockets) || r.keysExhausted(sockets)
}

// keep starts a supervisor, unless the volume has one.
func (w *watch) keep(ctx context.Context, id block.VolumeID) {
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
