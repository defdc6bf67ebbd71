package kernel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	gonePoll    = 5 * time.Millisecond
	goneTimeout = time.Second // timeout for destroyed sockets to disappear

	idleTime    = 20 * time.Millisecond
	idlePoll    = time.Millisecond
	idleTimeout = 2 * time.Second
)

// move reconnects a device with the sockets of a new session. After a failure the device is
// unchanged or has no sockets, and its requests wait. Retrying is always safe.
func (m *Manager) move(ctx context.Context, r *record) error {
	lost := len(r.Sockets) == 0
	if err := m.endSockets(ctx, r); err != nil {
		return err
	}
	s, err := m.openSession(ctx, r)
	if err != nil {
		return err
	}
	if lost { // the old sockets are unknown, but their server closes them for a newer session
		m.deadSockets.wait(ctx, r.Index, r.Connections)
	}
	timeouts := m.timeouts(r)
	if err = m.handOver(ctx, r, s, timeouts); errors.Is(err, block.ErrUnknown) {
		return err // the sockets are closed when the kernel has answered
	}
	s.close()
	if err != nil {
		return err
	}
	// Sockets that the kernel did not accept were closed with this process's reference.
	r.Sockets = s.ids()
	if !m.alive(r) {
		// Unless its socket has just died, it has one that the record does not know, and would never
		// give that up. Removing the timeout again gives some requests a timer of 30 s.
		if r.patient() && !m.deadSockets.wait(ctx, r.Index, 1) {
			err = m.shortenTimeouts(ctx, r, Change{Timeout: giveUpTimeout})
		}
		return errors.Join(errNotAccepted, err)
	}
	m.setTimerBriefly(ctx, r)
	r.Phase, r.ShortTimeout = phaseConnected, timeouts.Timeout > 0
	m.write(r)
	m.opened(r)
	if device := *r; device.Guarded { // it may not have been before
		m.running.Go(func() { m.sizeRequests(device) })
	}
	if !r.ShortTimeout {
		m.cfg.Log.Info("device reconnected", "volume_id", r.Volume, "device", r.path(), "server", r.Server, "session", r.Session, "tls", r.TLS)
	} else if m.conditions.mayWarn(r) {
		m.cfg.Log.Warn("a device resends its writes until the cluster has space and a quorum", "volume_id", r.Volume, "device", r.path())
	}
	return nil
}

var errNotAccepted = fmt.Errorf("%w: the driver did not accept all sockets, or they closed immediately", block.ErrUnavailable)

// errEnded means that the driver rejects new sockets because the device was disconnected.
var errEnded = fmt.Errorf("%w: %s", block.ErrPrecondition, endedReason)

const endedReason = "it was disconnected by another program"

// handOver passes a session's sockets to the driver, with the timeouts in change. The old sockets must already be dead.
func (m *Manager) handOver(ctx context.Context, r *record, s *session, change Change) error {
	r.Phase, r.ShortTimeout = phaseMoving, r.ShortTimeout || change.Timeout > 0
	m.assign(r, s)
	if r.Flags == 0 {
		r.Flags = s.export.Flags & knownFlags
	}
	m.write(r)
	if err := m.cfg.Faults.Hit(faultpoint.KernelMove, r.Volume.String()); err != nil {
		return err
	}
	m.deadSockets.reset(r.Index)
	m.conditions.with(r.Backend(), func(k *memory) { k.recalled = false })
	change.Sockets = s.sockets
	err := m.calls.do(ctx, call{
		name:   "moving " + r.path(),
		do:     func() error { return m.cfg.Kernel.Reconfigure(r.Index, r.Backend(), change) },
		rescue: m.destroyer(r), abandon: s.close,
	})
	if errors.Is(err, block.ErrNotFound) {
		return fmt.Errorf("%w: %v", errEnded, err)
	}
	if err != nil {
		return err
	}
	return m.cfg.Faults.Hit(faultpoint.KernelMoved, r.Volume.String())
}

// endSockets destroys all of the device's sockets. It waits until they are gone and the driver has
// noticed, because the driver replaces only sockets that it knows to be dead.
func (m *Manager) endSockets(ctx context.Context, r *record) error {
	if len(r.Sockets) == 0 {
		return nil
	}
	defer m.deadSockets.listen(m)()
	if err := m.destroy(r.Sockets); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, goneTimeout)
	defer cancel()
	for _, id := range r.Sockets {
		gone := func() bool {
			i, err := m.cfg.Kernel.Socket(id)
			return errors.Is(err, block.ErrNotFound) || err == nil && !i.Established
		}
		if !wait.Until(ctx, gonePoll, gone) {
			return fmt.Errorf("%w: cannot close a socket of %s: %w", block.ErrUnavailable, r.path(), ctx.Err())
		}
	}
	m.deadSockets.wait(ctx, r.Index, r.Connections)
	r.Sockets = nil
	return nil
}

// awaitIdle waits until a device has been idle for idleTime, and returns false after idleTimeout. A
// shorter pause may only be the gap between dependent requests.
func (m *Manager) awaitIdle(ctx context.Context, index int) bool {
	busy := time.Now()
	return wait.Within(ctx, idleTimeout, idlePoll, func() bool {
		now := time.Now()
		if m.cfg.Kernel.InFlight(index) > 0 {
			busy = now
		}
		return now.Sub(busy) >= idleTime
	})
}

// destroy destroys sockets without waiting for them to disappear.
func (m *Manager) destroy(ids []SocketID) error {
	var errs []error
	for _, id := range ids {
		errs = append(errs, m.cfg.Kernel.Destroy(id))
	}
	return errors.Join(errs...)
}

// destroyer returns a function that unblocks a call hanging on a device.
func (m *Manager) destroyer(r *record) func() {
	ids := slices.Clone(r.Sockets)
	return func() {
		m.cfg.Log.Warn("a call into the nbd driver hangs; closing the device's connections", "volume_id", r.Volume, "device", r.path())
		if err := m.destroy(ids); err != nil {
			m.cfg.Log.Error("cannot close the device's connections", "volume_id", r.Volume, "device", r.path(), "err", err)
		}
	}
}

// alive reports whether all of the record's sockets are established.
func (m *Manager) alive(r *record) bool {
	return established(m.sockets(r))
}

// write saves the record of an existing device. A failure is tolerated: a device that runs without
// a record is better than one that stalls.
func (m *Manager) write(r *record) {
	if err := m.state.save(r); err != nil {
		m.cfg.Log.Error("cannot save a device's state", "volume_id", r.Volume, "device", r.path(), "err", err)
	}
}

// reconnectCheckTimeout is short because the supervisor cannot reconnect the device meanwhile.
const reconnectCheckTimeout = 3 * time.Second

// keyUse returns the traffic, in bytes, under the most used key of a device. Each direction of each
// socket has its own key. The kernel does the counting, so a restart loses nothing.
func (r *record) keyUse(sockets []SocketInfo) (most uint64) {
	if !r.TLS {
		return 0
	}
	for _, s := range sockets {
		most = max(most, s.Sent, s.Taken+uint64(s.Untaken))
	}
	return most
}

// keysAging reports whether a device should get new keys at its next quiet moment.
func (r *record) keysAging(sockets []SocketInfo) bool { return r.keyUse(sockets) >= r.KeyLimit/2 }

// keysExhausted reports whether a device's sockets must be closed, even if none can replace them.
func (r *record) keysExhausted(sockets []SocketInfo) bool { return r.keyUse(sockets) >= r.KeyLimit }

// replaceSockets reconnects a working device if that takes it to the primary (elsewhere), to the
// kind of connection that it needs, or to new keys. A request in flight on a closed
// socket waits for its timer and is executed again, so only the policy justifies interrupting
// a busy device. In the other cases it is checked again soon.
func (m *Manager) replaceSockets(ctx context.Context, r *record, elsewhere bool) error {
	switches := m.policy().switches(r)
	outdated := switches || r.keysAging(m.sockets(r)) || m.unguarded(r) // then a relay will do, too
	if !elsewhere && !outdated {
		return nil
	}
	if err := m.checkReconnect(ctx, r, !outdated); err != nil {
		if ctx.Err() == nil && m.conditions.mayWarn(r) {
			m.cfg.Log.Warn("cannot replace a working device's connections", "volume_id", r.Volume, "device", r.path(), "tls", r.TLS, "err", err)
		}
		return nil
	}
	quiet := m.awaitIdle(ctx, r.Index)
	if ctx.Err() != nil || !quiet && !switches {
		m.conditions.checkWithin(r, checkSoon)
		return nil
	}
	return m.move(ctx, r)
}

// checkReconnect returns an error if a reconnect would probably leave a working device without
// sockets. It tests the certificate and kernel TLS with one more connection of the current session.
func (m *Manager) checkReconnect(ctx context.Context, r *record, needsPrimary bool) error {
	policy, err := m.policy().forSession(r)
	if err != nil {
		return err
	}
	if r.TLS || policy != nil {
		ctx, cancel := context.WithTimeout(ctx, reconnectCheckTimeout)
		defer cancel()
		extra, _, err := m.cfg.Dialer.Dial(ctx, r.target(r.Sockets[0].Remote.String(), policy))
		if err != nil {
			return err
		}
		_ = extra.Close()
	}
	if needsPrimary {
		return m.cfg.Dialer.Reach(ctx, r.Addresses[0])
	}
	return nil
}
