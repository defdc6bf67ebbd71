package kernel

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	// endTimeout is how long to wait for transient openers (udev, blkid), and for a disconnected
	// device to disappear.
	endTimeout = 3 * time.Second
	endPoll    = 20 * time.Millisecond
	claimPoll  = 100 * time.Millisecond // longer, because each attempt scans all processes
)

// end disconnects an unused device. ErrInUse means that it is in use and unchanged, unless the
// error says that it is a zombie.
func (m *Manager) end(ctx context.Context, d found) error {
	r := d.rec
	if d.zombie {
		err := m.awaitGone(ctx, r)
		// A holder in another mount namespace may never release it.
		// If d.lost, a newer device of the volume has replaced this one.
		harmless := r.Refused != "" || d.lost
		if harmless && errors.Is(err, block.ErrInUse) && !m.mounted(r) {
			return nil
		}
		return err
	}
	release, err := m.claim(ctx, r)
	if err != nil {
		return err
	}
	return m.endClaimed(ctx, r, release)
}

// mounted reports whether a device is visibly mounted in this namespace.
func (m *Manager) mounted(r *record) bool {
	u, err := m.cfg.Kernel.Users(r.Index)
	return err != nil || len(u.Mounts) > 0
}

// endClaimed disconnects a claimed device. The device is unchanged unless the request reached the
// driver, where it may still be pending after a timeout.
func (m *Manager) endClaimed(ctx context.Context, r *record, release func()) error {
	was := r.Phase
	r.Phase = phaseEnding
	m.write(r)
	err := m.cfg.Faults.Hit(faultpoint.KernelDisconnect, r.Volume.String())
	if err == nil {
		err = m.disconnect(ctx, r)
	}
	if err != nil && !errors.Is(err, block.ErrUnknown) {
		r.Phase = was
		m.write(r)
	}
	release()
	if err == nil {
		err = m.cfg.Faults.Hit(faultpoint.KernelDisconnected, r.Volume.String())
	}
	if err == nil {
		err = m.awaitGone(ctx, r)
	}
	if err != nil {
		return err
	}
	m.cfg.Log.Info("detached", "volume_id", r.Volume, "device", r.path())
	return m.state.remove(r.Identity)
}

// claim ensures that a device is unused, stays unused, and has no dirty pages. A claimed device
// keeps its number even if another program disconnects it. Disconnecting requires a claim, because
// a device that cannot be opened in time may be mounted in another namespace.
func (m *Manager) claim(ctx context.Context, r *record) (release func(), err error) {
	limited, cancel := context.WithTimeout(ctx, endTimeout)
	defer cancel()
	for {
		u, err := m.cfg.Kernel.Users(r.Index)
		if err != nil {
			return nil, err
		}
		if u.Any() {
			err = fmt.Errorf("%w: %s of volume %s is %v", block.ErrInUse, r.path(), r.Volume, u)
		} else if release, err = m.tryClaim(ctx, r); err == nil {
			return release, nil
		}
		if !errors.Is(err, block.ErrInUse) || len(u.Mounts) > 0 || len(u.Holders) > 0 || !wait.Sleep(limited, claimPoll) {
			return nil, err
		}
	}
}

func (m *Manager) tryClaim(ctx context.Context, r *record) (release func(), err error) {
	ctx, cancel := context.WithTimeout(ctx, endTimeout)
	defer cancel()
	return m.cfg.Kernel.Claim(ctx, r.Index)
}

// fail permanently fails a device, even if it is in use: all its requests get EIO.
func (m *Manager) fail(ctx context.Context, d found, reason string) error {
	r := d.rec
	if d.lost && d.zombie { // any saved record belongs to the replacement device
		return m.awaitGone(ctx, r)
	}
	r.Phase, r.Refused = phaseEnding, reason
	m.write(r)
	if !d.zombie {
		m.cfg.Log.Error("failing a device permanently", "volume_id", r.Volume, "device", r.path(), "reason", reason)
		if err := m.endSockets(ctx, r); err != nil {
			m.cfg.Log.Warn("cannot close all connections of the failed device", "volume_id", r.Volume, "device", r.path(), "err", err)
		}
		if err := m.disconnect(ctx, r); err != nil {
			return err
		}
	}
	if err := m.awaitGone(ctx, r); err != nil {
		return err
	}
	return m.state.remove(r.Identity)
}

// disconnect disconnects a device. If the server is not accepting data, the sockets are closed
// first, because the driver would wait for them under a lock that all devices need. The driver
// identifies devices only by index, which may have been reused, so the identity is checked again
// just before the call.
func (m *Manager) disconnect(ctx context.Context, r *record) error {
	if !m.quiet(r) {
		if err := m.destroy(r.Sockets); err != nil {
			m.cfg.Log.Warn("cannot close the device's connections", "volume_id", r.Volume, "device", r.path(), "err", err)
		}
	}
	return m.calls.do(ctx, call{
		name: "disconnecting " + r.path(), rescue: m.destroyer(r),
		do: func() error {
			if exists, err := m.exists(r); err != nil || !exists {
				return err
			}
			return m.cfg.Kernel.Disconnect(r.Index)
		},
	})
}

// exists reports whether the record's device still exists at its index, connected or as a zombie.
func (m *Manager) exists(r *record) (bool, error) {
	n, err := m.cfg.Kernel.Node(r.Index)
	if errors.Is(err, block.ErrNotFound) {
		return false, nil
	}
	return err == nil && n.Configured && n.Backend == r.Backend(), err
}

// quiet reports whether every socket of the device could send a message immediately.
func (m *Manager) quiet(r *record) bool {
	for _, id := range r.Sockets {
		if i, err := m.cfg.Kernel.Socket(id); err == nil && (!i.Established || i.Unsent > 0) {
			return false
		}
	}
	return true
}

// awaitGone waits until a disconnected device disappears. It returns ErrInUse for a zombie.
func (m *Manager) awaitGone(ctx context.Context, r *record) error {
	if wait.Within(ctx, endTimeout, endPoll, func() bool { exists, err := m.exists(r); return err == nil && !exists }) {
		return nil
	}
	u, err := m.cfg.Kernel.Users(r.Index)
	if err != nil {
		return err
	}
	return fmt.Errorf("%w: %s of volume %s is disconnected and still open: %v", block.ErrInUse, r.path(), r.Volume, u)
}
