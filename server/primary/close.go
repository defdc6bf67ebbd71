package primary

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// checkIdle wakes drain if no request is running; mu is held.
func (v *volume) checkIdle() {
	if v.idle != nil && v.core.Running() == 0 {
		select {
		case <-v.idle:
		default:
			close(v.idle)
		}
	}
}

// close shuts the volume down cleanly. It drains requests, syncs every replica, cancels calls and
// waits for its goroutines. If ctx ends first, it returns without waiting for the rest.
func (v *volume) close(ctx context.Context) error {
	defer v.endMigration()
	if err := v.drain(ctx, (*core.Core).Stop); err != nil {
		v.cancel()
		v.hangUpAll()
		return err
	}
	err := v.syncAll(ctx)
	v.cancel()
	v.hangUpAll()
	if !v.work.Wait(ctx) {
		return fmt.Errorf("%w: volume %s: timed out waiting for calls to replicas or the metadata service", block.ErrUnavailable, v.name)
	}
	return err
}

// drain calls end to keep the core from starting requests, and waits for those in flight.
func (v *volume) drain(ctx context.Context, end func(*core.Core)) error {
	var idle chan struct{}
	v.event(func(c *core.Core) {
		if v.idle == nil {
			v.idle = make(chan struct{})
		}
		idle = v.idle
		end(c)
	})
	select {
	case <-idle:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w: volume %s: requests are still in flight", block.ErrUnavailable, v.name)
	}
}

// syncAll makes acknowledged writes durable; a deposed primary leaves that to its successor. No
// write follows, so it also clears the dirty bits, and a reboot after a clean stop needs no
// recovery. Remote replicas may be stopping too. One that misses the sync keeps its dirty bits.
func (v *volume) syncAll(ctx context.Context) error {
	g, plan := v.core.Generation(), v.ask((*core.Core).PlanFinalSync)
	errs := make([]error, len(plan.Replicas))
	var calls sync.WaitGroup
	for i, rep := range plan.Replicas {
		calls.Go(func() { errs[i] = v.await(ctx, func() error { return rep.Handle.Sync(ctx, g) }) })
	}
	calls.Wait()
	durable := plan.Complete && errors.Join(errs...) == nil
	v.mu.Lock()
	v.durable = durable
	v.mu.Unlock()
	equal := v.stampFinally(ctx, plan, errs) && plan.Equal && durable
	for i, rep := range plan.Replicas {
		switch err := errs[i]; {
		case err == nil:
			calls.Go(func() { // a failure only leaves extra dirty bits
				_ = v.await(ctx, func() error { return rep.Handle.ClearDirtyBits(ctx, g, plan.Upto, equal) })
			})
		case rep.Local() && !errors.Is(err, block.ErrStale):
			errs[i] = fmt.Errorf("volume %s: final sync of disk %s: %w", v.name, rep.Disk, err)
		default:
			errs[i] = nil
		}
	}
	calls.Wait()
	return errors.Join(errs...)
}

// await calls a replica, but returns when ctx ends even if the disk hangs.
func (v *volume) await(ctx context.Context, call func() error) error {
	done := make(chan error, 1)
	v.work.Go(func() { done <- call() })
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return fmt.Errorf("%w: the replica timed out", block.ErrUnavailable)
	}
}

// hangUpAll releases all replicas of a volume that has ended.
func (v *volume) hangUpAll() {
	v.mu.Lock()
	var replicas []replicaio.Replica
	for _, rep := range v.core.Replicas() {
		if rep.Handle != nil {
			replicas = append(replicas, rep.Handle)
		}
	}
	v.mu.Unlock()
	for _, m := range replicas {
		m.Close()
	}
}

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
