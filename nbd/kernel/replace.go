package kernel

import (
	"context"
	"time"
)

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
