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
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	maxTries = 64 // indexes to try when other programs take them first
	// How long to wait for another program to close a new device. After that, the next attach
	// reuses the device.
	openTimeout = 5 * time.Second
	openPause   = 20 * time.Millisecond
)

// connect creates a device. After a failure, either no device and no record remain, or the next
// call can find both.
func (m *Manager) connect(ctx context.Context, r *record, readOnly bool) error {
	r.Phase = phaseConnecting
	s, err := m.openSession(ctx, r)
	if err != nil {
		return errors.Join(err, m.state.remove(r.Identity))
	}
	r.Flags = s.export.Flags & knownFlags
	m.assign(r, s)
	flags := r.Flags
	if readOnly {
		flags |= wire.TransReadOnly
	}
	if err = m.take(ctx, r, s, flags); errors.Is(err, block.ErrUnknown) {
		return err // the sockets are closed when the kernel has answered
	}
	s.close()
	if err != nil {
		return errors.Join(err, m.state.remove(r.Identity))
	}
	if err = m.cfg.Faults.Hit(faultpoint.KernelConnected, r.Volume.String()); err == nil {
		err = m.verify(r)
	}
	if err == nil {
		m.setTimer(ctx, r)
		r.Phase = phaseConnected
		err = m.state.save(r)
	}
	if err != nil {
		return m.undo(ctx, r, err)
	}
	m.sizeRequests(*r)
	m.conditions.with(r.Backend(), func(k *memory) { *k = memory{made: time.Now(), served: time.Now(), phase: r.Phase, upToDate: true} })
	m.opened(r)
	m.cfg.Log.Info("attached", "volume_id", r.Volume, "device", r.path(), "server", r.Server, "size", r.Size, "tls", r.TLS, "guarded", r.Guarded)
	return nil
}

// take connects the session's sockets at the lowest free index.
func (m *Manager) take(ctx context.Context, r *record, s *session, flags uint16) error {
	var refusal error
	for tries, from := 0, 0; tries < maxTries; tries++ {
		index, err := m.reserve(from)
		if err != nil {
			return err
		}
		from, r.Index = index+1, index
		err = m.takeWithRetries(ctx, r, s, flags)
		m.release(index)
		if !errors.Is(err, block.ErrInUse) {
			return err
		}
		m.begun(index)
		refusal = err
		if !m.alive(r) {
			return fmt.Errorf("%w: connecting: %w", block.ErrUnavailable, err)
		}
	}
	return fmt.Errorf("%w: no nbd device is free; last error: %v", block.ErrUnavailable, refusal)
}

// takeWithRetries connects at an index that had no device, with retries. The driver creates the
// device first, and rejects the call if a device manager such as udev has just opened it. Without a
// retry an unused device would remain.
func (m *Manager) takeWithRetries(ctx context.Context, r *record, s *session, flags uint16) error {
	for end := time.Now().Add(openTimeout); ; {
		err := m.takeAt(ctx, r, s, flags)
		if !errors.Is(err, block.ErrInUse) || time.Now().After(end) {
			return err
		}
		if n, nodeErr := m.cfg.Kernel.Node(r.Index); nodeErr != nil || n.Configured || !wait.Sleep(ctx, openPause) {
			return err
		}
	}
}

func (m *Manager) takeAt(ctx context.Context, r *record, s *session, flags uint16) error {
	if err := m.state.save(r); err != nil {
		return err
	}
	if err := m.cfg.Faults.Hit(faultpoint.KernelConnect, r.Volume.String()); err != nil {
		return err
	}
	m.deadSockets.reset(r.Index)
	c := Connect{
		Index: r.Index, Backend: r.Backend(), Size: r.Size, BlockSize: r.BlockSize, Flags: flags,
		DeadTimeout: r.DeadTimeout, Sockets: s.sockets,
	}
	return m.calls.do(ctx, call{
		name: "connecting " + r.path(), do: func() error { return m.cfg.Kernel.Connect(c) },
		rescue: m.destroyer(r), abandon: s.close,
	})
}

// reserve reserves the lowest usable index, starting at from, until release is called. An index is
// usable if its node is not bind-mounted and it has no device, or only one recorded by begun.
func (m *Manager) reserve(from int) (int, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	places, err := m.cfg.Kernel.Places()
	if err != nil {
		return 0, err
	}
	for index := from; ; index++ {
		taken := slices.ContainsFunc(places, func(p Place) bool { return p.Index == index && (p.Configured || !m.blank[index]) })
		if taken || m.reserved[index] {
			continue
		}
		u, err := m.cfg.Kernel.Users(index)
		if err != nil {
			return 0, err
		}
		if len(u.Mounts) == 0 {
			delete(m.blank, index)
			m.reserved[index] = true
			return index, nil
		}
	}
}

// begun records a device that a call created but could not connect, so that the next call reuses
// it. The kernel removes only devices that have been connected.
func (m *Manager) begun(index int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if n, err := m.cfg.Kernel.Node(index); err == nil && !n.Configured {
		m.blank[index] = true
	}
}

func (m *Manager) release(index int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.reserved, index)
}

// sizeRequests sets a device's request size. It may wait until the requests in flight are answered.
func (m *Manager) sizeRequests(r record) {
	var err error
	if r.Guarded {
		err = m.cfg.Kernel.BoundRequests(r.Index, r.Backend())
	} else {
		err = m.cfg.Kernel.Tune(r.Index)
	}
	if err != nil {
		m.cfg.Log.Warn("cannot set the device's maximum request size", "volume_id", r.Volume, "device", r.path(), "err", err)
	}
}

// verify checks that the kernel created the device as requested.
func (m *Manager) verify(r *record) error {
	n, err := m.cfg.Kernel.Node(r.Index)
	switch {
	case err != nil:
		return err
	case n.Backend != r.Backend() || n.Size != r.Size || n.BlockSize != r.BlockSize:
		return fmt.Errorf("%w: %s has size %d, block size %d and backend %q; expected %d, %d and %q", block.ErrCorrupt,
			r.path(), n.Size, n.BlockSize, n.Backend, r.Size, r.BlockSize, r.Backend())
	case !m.alive(r):
		return fmt.Errorf("%w: the connections of %s closed immediately", block.ErrUnavailable, r.path())
	}
	return nil
}

// undo removes a new device that no caller has seen, and returns the failure that caused the
// rollback. If the device may still exist, the error is not retryable, because a retry would create
// a second device. The next call finds it.
func (m *Manager) undo(ctx context.Context, r *record, failure error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), endTimeout)
	defer cancel()
	if err := errors.Join(m.disconnect(ctx, r), m.awaitGone(ctx, r)); err != nil {
		return fmt.Errorf("%w: %s may still be connected: %v; it was being removed because of: %v", block.ErrUnknown, r.path(), err, failure)
	}
	return errors.Join(failure, m.state.remove(r.Identity))
}
