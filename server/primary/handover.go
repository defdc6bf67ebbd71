package primary

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// Serves reports whether a volume is open on this server and is not being closed or handed over.
func (m *Manager) Serves(id block.VolumeID) bool {
	v := m.opened(id)
	return v != nil && v.ask((*core.Core).Active)
}

// HandOver stops serving a volume cleanly, so that another server can take it at once. It finishes
// the requests in flight, syncs every replica and clears its dirty bits. Then it calls resign to
// give up the grant; orderly means that no primary can still read under this or an older grant. The
// volume is not reopened here until resign returns.
//
// Sessions stay open, and their waiting and future requests complete with block.ErrMoved. A volume
// that is not open here is only resigned.
//
// The error comes from resign, or names the step that failed or did not finish before ctx ended.
// This server stops serving the volume even then.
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
	close(o.handedOver)
	o.handedOver = nil
	if m.volumes[id] == o && !m.closed {
		delete(m.volumes, id)
		m.check(id) // work for the primary may have arrived meanwhile
	}
	return err
}

// hold reserves a volume's entry, which excludes concurrent opens and handovers.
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
			return nil, fmt.Errorf("%w: volume %s is still being opened or handed over", block.ErrUnavailable, id)
		}
	}
}

// claim is one attempt of hold. It returns the entry, or a channel to wait on, or neither if the
// server is stopping. Concurrent handovers would close each other's links and mistake that for
// failed syncs.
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
	case o.handedOver != nil:
		return nil, o.handedOver
	}
	o.handedOver = make(chan struct{})
	return o, nil
}

// handOver closes the volume and returns the requests that have not started. On success, orderly
// reports whether no previous primary can still serve reads.
func (v *volume) handOver(ctx context.Context) (orderly bool, err error) {
	_ = v.drain(ctx, (*core.Core).HandOver) // on a timeout, close fails too and reports it
	err = v.close(ctx)
	var follow []block.Stream
	v.event(func(c *core.Core) { follow, orderly = c.GiveBack(err == nil && v.durable), c.OnlyReader() })
	for _, s := range follow {
		s.Moved()
	}
	return orderly, err
}

const (
	// smoothSync is the longest sync that clients should wait for in an optional handover. A kernel
	// device has to reconnect if a request waits for twice as long.
	smoothSync = 500 * time.Millisecond
	earlySyncs = 3 // attempts to get a sync below smoothSync
)

// PrepareHandOver syncs a volume's replicas while its clients go on, so that a HandOver that follows
// has little left to sync. It fails if that handover might disconnect clients or interrupt a resync.
// The volume is served as before in either case.
func (m *Manager) PrepareHandOver(ctx context.Context, id block.VolumeID) error {
	v := m.opened(id)
	if v == nil {
		return nil
	}
	for range earlySyncs {
		began := time.Now()
		if err := v.syncEarly(ctx); err != nil || time.Since(began) < smoothSync {
			return err
		}
	}
	return fmt.Errorf("%w: the replicas of volume %s take more than %v to sync", block.ErrUnavailable, id, smoothSync)
}

func (v *volume) syncEarly(ctx context.Context) error {
	results, err := v.startEarlySyncs()
	for i := 0; i < cap(results) && err == nil; i++ {
		select {
		case err = <-results:
		case <-ctx.Done():
			err = fmt.Errorf("%w: a replica of volume %s did not sync in time", block.ErrUnavailable, v.name)
		}
	}
	return err
}

// startEarlySyncs returns a channel with room for exactly the result of each sync.
func (v *volume) startEarlySyncs() (<-chan error, error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	s := v.core.Status()
	recovering := func(m core.ReplicaStatus) bool {
		return m.State == core.StateUnreachable || m.State == core.StateResyncing
	}
	if !v.core.Active() || s.Hung || s.Problem != "" && !s.Degraded || slices.ContainsFunc(s.Replicas, recovering) {
		return nil, fmt.Errorf("%w: volume %s is blocked, resyncing or closing", block.ErrUnavailable, v.name)
	}
	replicas := v.core.PlanFinalSync().Replicas
	results := make(chan error, len(replicas))
	for _, r := range replicas {
		replica := r.Handle
		v.work.Go(func() { results <- replica.Sync(v.ctx, s.Generation) })
	}
	return results, nil
}
