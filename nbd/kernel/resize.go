package kernel

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// A resize blocks the netlink calls of the whole machine until the device's requests are answered.
// No socket can be handed over meanwhile, so these timeouts end it if the server fails.
const (
	resizeTimeout     = 3 * time.Second // for a patient device; it also delays a resend after a failure
	resizeDeadTimeout = 10 * time.Second

	drainTime = time.Second // a device that takes longer for its queue is not resized yet
	maxQueued = 256         // requests that the block layer holds for a queue
)

// resize grows a device that is currently healthy. DESIGN.md describes a failure during the resize.
func (m *Manager) resize(ctx context.Context, r *record, size int64) error {
	if err := m.keepsUp(ctx, r); err != nil {
		return err
	}
	err := m.boundWaits(ctx, r)
	if err == nil {
		err = m.change(ctx, r, Change{Size: size})
	}
	uncancelled, cancel := context.WithTimeout(context.WithoutCancel(ctx), endTimeout)
	defer cancel()
	if restoreErr := m.restoreTimeout(uncancelled, r); err == nil { // if this fails, the watcher restores the timeout
		err = restoreErr
	}
	if err != nil {
		return err
	}
	n, err := m.cfg.Kernel.Node(r.Index)
	if err == nil && n.Size != size {
		err = fmt.Errorf("%w: %s has %d bytes after a resize to %d", block.ErrUnavailable, r.path(), n.Size, size)
	}
	if err != nil {
		return err
	}
	r.Size = size
	m.cfg.Log.Info("resized", "volume_id", r.Volume, "device", r.path(), "size", size)
	return m.state.save(r)
}

// keepsUp returns nil if a device's server responds, and answers its whole queue within drainTime.
func (m *Manager) keepsUp(ctx context.Context, r *record) error {
	before, err := m.cfg.Kernel.Node(r.Index)
	if err != nil {
		return err
	}
	drained := func() bool {
		if !m.alive(r) { // answers reports that
			return true
		}
		n, err := m.cfg.Kernel.Node(r.Index)
		if err != nil || n.BlockSize == 0 { // another change is waiting for the queue
			return false
		}
		queued := before.InFlight
		if slices.ContainsFunc(m.sockets(r), backlogged) { // more wait for room in the socket
			queued = maxQueued
		}
		return n.InFlight == 0 || n.Completed-before.Completed >= uint64(max(queued, 1))
	}
	if !wait.Within(ctx, drainTime, answerPoll, drained) {
		return fmt.Errorf("%w: %s takes more than %v to answer its requests, and can grow when it is less busy", block.ErrUnavailable, r.path(), drainTime)
	}
	return m.answers(ctx, r)
}

// boundWaits gives a device the timeouts for a resize. On a patient device, requests that were sent
// before would time out with their short timers, so it waits until they have ended either way. One
// may be a flush, which sysfs does not show.
func (m *Manager) boundWaits(ctx context.Context, r *record) error {
	if !r.patient() {
		return m.shortenTimeouts(ctx, r, Change{DeadTimeout: resizeDeadTimeout})
	}
	if err := m.shortenTimeouts(ctx, r, Change{Timeout: resizeTimeout}); err != nil {
		return err
	}
	wait.Within(ctx, requestTimer+timerSlack, answerPoll, func() bool { return !m.alive(r) })
	if m.conditions.slow(r) {
		wait.Within(ctx, longTimer, answerPoll, func() bool { return !m.alive(r) || m.cfg.Kernel.InFlight(r.Index) == 0 })
	}
	if err := m.keepsUp(ctx, r); err != nil {
		return err
	}
	return m.change(ctx, r, Change{DeadTimeout: resizeDeadTimeout})
}
