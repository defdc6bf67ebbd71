package kernel

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// resizeDeadTimeout is how long the driver waits for new sockets if the server fails during a
// resize. It is short because no sockets can be handed over then, and the call blocks all devices
// of the machine.
const resizeDeadTimeout = 10 * time.Second

// resize grows a device that is currently healthy. DESIGN.md describes a failure during the resize.
func (m *Manager) resize(ctx context.Context, r *record, size int64) error {
	if err := m.answers(ctx, r, true, answerTime); err != nil {
		return err
	}
	r.ShortTimeout = true
	if err := m.state.save(r); err != nil {
		return err
	}
	err := m.change(ctx, r, Change{DeadTimeout: resizeDeadTimeout})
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
	m.conditions.checkWithin(r, 0) // the kernel may have lifted the discard limit
	m.cfg.Log.Info("resized", "volume_id", r.Volume, "device", r.path(), "size", size)
	return m.state.save(r)
}

// restoreTimeout restores a device's configured timeout.
func (m *Manager) restoreTimeout(ctx context.Context, r *record) error {
	if err := m.change(ctx, r, Change{DeadTimeout: r.DeadTimeout}); err != nil {
		return err
	}
	r.ShortTimeout, r.Phase = false, phaseConnected
	return m.state.save(r)
}

// change has no rescue: a resize waits for replies, so closing sockets would not unblock it.
func (m *Manager) change(ctx context.Context, r *record, c Change) error {
	return m.calls.do(ctx, call{
		name: "changing " + r.path(), do: func() error { return m.cfg.Kernel.Reconfigure(r.Index, r.Backend(), c) },
	})
}
