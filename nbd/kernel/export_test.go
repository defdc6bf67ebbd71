package kernel

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// CreateOlderDevice creates a device as release 0.4.0 did: with several sockets and a request timeout.
func (m *Manager) CreateOlderDevice(ctx context.Context, id block.VolumeID, sockets int) error {
	ctx, leave, err := m.lanes.enter(ctx, id, false)
	if err != nil {
		return err
	}
	defer leave()
	a, err := m.attachment(ctx, id)
	if err != nil {
		return err
	}
	r := m.newRecord(Identity{id, a.ID, a.Epoch})
	r.Connections, r.Size, r.BlockSize = sockets, a.Size, a.BlockSize
	r.learn(a)
	if err := retry(ctx, func() error { return m.connect(ctx, r, false) }); err != nil {
		return err
	}
	return m.change(ctx, r, Change{Timeout: olderTimeout})
}

// String names a health in the messages of failed tests.
func (h Health) String() string {
	switch h {
	case Connected:
		return "connected"
	case Waiting:
		return "waiting"
	case Refused:
		return "refused"
	case Zombie:
		return "zombie"
	}
	return fmt.Sprintf("health(%d)", uint8(h))
}
