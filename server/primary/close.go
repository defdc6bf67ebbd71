package primary

import (
	"context"
	"errors"
	"fmt"
	"sync"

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
