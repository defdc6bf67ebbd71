package kernel

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/internal/wait"
)

// This file sets the driver's timeouts; see "Timeouts" in DESIGN.md.

const (
	// requestTimer is how often the driver checks whether a late request's socket was replaced.
	requestTimer = time.Second
	timerSlack   = 1500 * time.Millisecond // the kernel rounds request timers up to whole seconds
	timerWait    = time.Second             // setting the timer continues in the background after this
	// giveUpTimeout makes the driver give up a socket by itself. It differs from requestTimer, so
	// that sysfs shows it.
	giveUpTimeout = 2 * time.Second
	// recallAfter is the length of an outage from which the driver takes its sent requests back.
	recallAfter = 5 * time.Second
)

// lacksTimer reports whether a device is not yet, or not any more, set up as a patient one. A
// slow device keeps the driver's long timer.
func (m *Manager) lacksTimer(r *record) bool {
	return r.patient() && !m.conditions.slow(r) && m.cfg.Kernel.LacksTimer(r.Index)
}

// needsOtherTimeouts reports whether the record's timeouts no longer suit its device.
func (m *Manager) needsOtherTimeouts(r *record) bool {
	return r.ShortTimeout != m.conditions.blocked(r) || r.Slow != m.conditions.slow(r)
}

// timeouts returns the change that gives a connected device its timeouts, and updates r.Slow. setTimer
// must follow the change.
func (m *Manager) timeouts(r *record) Change {
	c := Change{DeadTimeout: r.DeadTimeout}
	switch r.Slow = m.conditions.slow(r); {
	case m.conditions.blocked(r):
		c.Timeout = giveUpTimeout
	case r.Slow || r.patient() && r.ShortTimeout || m.lacksTimer(r):
		c.Timeout = NoTimeout // this sets the long timer, and freezes no queue
	}
	return c
}

// setTimer sets the timer of a device that has no request timeout. It stops waiting when ctx ends or
// the device needs a reconnect. After a failure the device works, and the metadata check retries.
func (m *Manager) setTimer(ctx context.Context, r *record) {
	if !m.lacksTimer(r) {
		return
	}
	device, done := *r, make(chan struct{})
	m.running.Go(func() {
		defer close(done)
		if err := m.cfg.Kernel.SetTimer(device.Index, device.Backend()); err != nil && m.conditions.mayWarn(&device) {
			m.cfg.Log.Warn("cannot set a device's request timer, so a failover takes it 30 s", "volume_id", device.Volume, "device", device.path(), "err", err)
		}
	})
	for wait.SleepOr(ctx, stall.Tick, done) && m.alive(r) && m.observe(r) == nil {
		select {
		case <-done:
			return
		default:
		}
	}
}

// setTimerBriefly is setTimer for a device in use, whose volume's lock others may need.
func (m *Manager) setTimerBriefly(ctx context.Context, r *record) {
	ctx, cancel := context.WithTimeout(ctx, timerWait)
	defer cancel()
	m.setTimer(ctx, r)
}

// shortenTimeouts changes a device's timeouts until restoreTimeout or the next reconnect.
func (m *Manager) shortenTimeouts(ctx context.Context, r *record, c Change) error {
	r.ShortTimeout = true
	if err := m.state.save(r); err != nil {
		return err
	}
	return m.change(ctx, r, c)
}

// restoreTimeout gives a connected device its timeouts.
func (m *Manager) restoreTimeout(ctx context.Context, r *record) error {
	c := m.timeouts(r)
	if err := m.change(ctx, r, c); err != nil {
		return err
	}
	m.setTimerBriefly(ctx, r)
	r.ShortTimeout, r.Phase = c.Timeout > 0, phaseConnected
	return m.state.save(r)
}

// recallRequests makes the driver take back the requests that a patient device sent on a socket that
// has been dead for a while. The driver logs a sent request at every expiry of its timer, and applies
// the dead-connection timeout only to unsent ones.
func (m *Manager) recallRequests(ctx context.Context, r *record) error {
	outage := m.conditions.outage(r)
	if !m.mayRecall(r) || outage < min(recallAfter, r.DeadTimeout) || m.cfg.Kernel.InFlight(r.Index) == 0 {
		return nil
	}
	left := (r.DeadTimeout - outage).Truncate(time.Second) + time.Second
	err := m.shortenTimeouts(ctx, r, Change{Timeout: giveUpTimeout, DeadTimeout: max(left, time.Second)})
	m.conditions.with(r.Backend(), func(k *memory) { k.recalled = err == nil })
	return err
}

// mayRecall reports whether a device may have sent requests without a timeout. ShortTimeout cannot
// tell, because it is saved before the change and cleared after the next one.
func (m *Manager) mayRecall(r *record) (yes bool) {
	m.conditions.with(r.Backend(), func(k *memory) { yes = r.patient() && !k.recalled })
	return yes
}

// change has no rescue: a resize waits for replies, so closing sockets would not unblock it.
func (m *Manager) change(ctx context.Context, r *record, c Change) error {
	return m.calls.do(ctx, call{
		name: "changing " + r.path(), do: func() error { return m.cfg.Kernel.Reconfigure(r.Index, r.Backend(), c) },
	})
}
