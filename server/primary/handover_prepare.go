package primary

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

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
