package primary

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary/internal/core"
)

// Serves reports whether a volume is open here, to stay as far as is known.
func (m *Manager) Serves(id block.VolumeID) bool {
	v := m.opened(id)
	if v == nil {
		return false
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.core.Active()
}

// HandOver ends the service of a volume here, in order, so that another server can
// take it at once. Nothing is begun any more, what runs is finished, every member is
// synced, and its marks are cleared. Then resign tells the cell, and whether nobody
// reads by this grant or an older one any more, as far as is known here; until it has
// returned the volume is not opened here again. Sessions stay: what they asked for
// meanwhile, and all that they ask for later, is completed with block.ErrMoved.
// A volume that is not open here is only resigned.
//
// An error says what could not be done in order before ctx was over, or what
// resign said. The volume is not served here any more all the same.
func (m *Manager) HandOver(ctx context.Context, id block.VolumeID, resign func(ctx context.Context, orderly bool) error) error {
	o, err := m.hold(ctx, id)
	if err != nil {
		return err
	}
	orderly := false
	if o.v != nil {
		orderly, err = o.v.handOver(ctx)
	}
	if err == nil {
		err = resign(ctx, orderly)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	close(o.given)
	o.given = nil
	if m.volumes[id] == o && !m.closed {
		delete(m.volumes, id)
		m.check(id) // something may have to be confirmed that came meanwhile
	}
	return err
}

// hold is the place of a volume among the open ones, so that nobody else opens it or hands it over.
func (m *Manager) hold(ctx context.Context, id block.VolumeID) (*opening, error) {
	for {
		o, busy := m.claim(id)
		switch {
		case o != nil:
			return o, nil
		case busy == nil:
			return nil, core.ErrStopping
		}
		select {
		case <-busy:
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: volume %s is still being opened, or handed over", block.ErrUnavailable, id)
		}
	}
}

// claim is hold, or what has to end first; neither if the server is stopping. Two
// hand-overs at once would each take the links that the other one closed for syncs that failed.
func (m *Manager) claim(id block.VolumeID) (o *opening, busy <-chan struct{}) {
	m.mu.Lock()
	defer m.mu.Unlock()
	o = m.volumes[id]
	switch {
	case o == nil && m.closed:
		return nil, nil
	case o == nil:
		o = &opening{ready: make(chan struct{}), err: core.ErrHandedOver}
		close(o.ready)
		m.volumes[id] = o
	case o.v == nil && o.err == nil:
		return nil, o.ready
	case o.given != nil:
		return nil, o.given
	}
	o.given = make(chan struct{})
	return o, nil
}

// handOver ends a volume as close does, and gives back what was not begun. If there was no error
// it says whether older primaries read nothing any more, either.
func (v *volume) handOver(ctx context.Context) (orderly bool, err error) {
	_ = v.drain(ctx, (*Core).HandOver) // then close cannot wait for it either, and says so
	err = v.close(ctx)
	var follow []block.Stream
	v.event(func(c *Core) { follow, orderly = c.GiveBack(err == nil && v.durable), c.OnlyReader() })
	for _, s := range follow {
		s.Moved()
	}
	return orderly, err
}
