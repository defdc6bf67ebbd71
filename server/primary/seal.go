package primary

import (
	"context"
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// sealCall is a SealReplica that has left the disk's queue. The volume's mu guards it.
type sealCall struct {
	replica replicaio.Replica // nil until the replica has been reached
	cancel  context.CancelFunc
	abort   error // why the core has cancelled it, or nil
}

// seal carries out a SealReplica. It has no deadline: the core watches its progress.
func (v *volume) seal(a core.SealReplica) {
	var replica replicaio.Replica
	var sealed block.Sealed
	ctx, cancel := context.WithCancel(v.ctx)
	defer cancel()
	call := &sealCall{cancel: cancel}
	v.event(func(c *core.Core) { c.SealQueued(a.Replica, true) })
	err := v.hit(faultpoint.PrimarySeal)
	if err == nil {
		err = v.m.sealQueue(a.Replica.Disk).run(ctx, func() (err error) {
			v.event(func(c *core.Core) {
				v.seals[a.Replica] = call
				c.SealQueued(a.Replica, false)
			})
			replica, sealed, err = v.sealReplica(ctx, a, call)
			return err
		})
	}
	v.event(func(c *core.Core) {
		delete(v.seals, a.Replica)
		if call.abort != nil && err != nil && !errors.Is(err, block.ErrStale) {
			err = call.abort
		}
		if a.Replica.Tag == nil {
			a.Replica.Tag = newLane(v, a.Replica)
		}
		c.Sealed(a.Replica, replica, sealed, err)
		// The core has rejected such a seal, and closes only links.
		if replica != nil && !replica.Remote() && !a.Replica.IsSealed() {
			replica.Close()
		}
	})
}

// sealReplica connects to a replica and seals it.
func (v *volume) sealReplica(ctx context.Context, a core.SealReplica, call *sealCall) (replicaio.Replica, block.Sealed, error) {
	replica, err := v.m.cfg.Replicas.Replica(ctx, a.Volume, a.Replica.Disk)
	if err != nil {
		return nil, block.Sealed{}, err
	}
	v.mu.Lock()
	call.replica = replica
	v.mu.Unlock()
	sealed, err := replica.Seal(ctx, a.Seal)
	if err == nil && a.Chosen {
		err = v.restoreChosen(ctx, replica, a, &sealed)
	}
	if err != nil {
		replica.Close()
	}
	return replica, sealed, err
}

// restoreChosen makes a replica usable that an operator chose because no better one exists. It
// fills missing extents with zeros, and accepts a rolled-back disk.
func (v *volume) restoreChosen(ctx context.Context, replica replicaio.Replica, a core.SealReplica, s *block.Sealed) error {
	g := v.core.Generation()
	if len(s.Lost) == 0 && s.Generation >= a.Seal.Admitted {
		return nil
	}
	var err error
	gone := slices.DeleteFunc(slices.Clone(s.Unsettled), func(r block.GroupIndex) bool { return slices.Contains(a.Seal.Allocated, r) })
	if len(gone) > 0 { // first, because Restore erases the evidence that explains them
		err = replica.Settle(ctx, g, nil, gone)
	}
	if err == nil {
		err = replica.Restore(ctx, g, a.Seal.Allocated)
	}
	s.Lost, s.Generation = nil, g
	return err
}

func (v *volume) abortSeal(a core.AbortSeal) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if call := v.seals[a.Replica]; call != nil {
		call.abort = a.Reason
		call.cancel()
	}
}
