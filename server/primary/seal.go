package primary

import (
	"context"
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/member"
)

// sealCall is a SealCopy that has left the disk's queue. The volume's mu guards it.
type sealCall struct {
	replica member.Replica // nil until the replica has been reached
	cancel  context.CancelFunc
	abort   error // why the core has cancelled it, or nil
}

// seal carries out a SealCopy. It has no deadline: the core watches its progress.
func (v *volume) seal(a core.SealCopy) {
	var replica member.Replica
	var sealed block.Sealed
	ctx, cancel := context.WithCancel(v.ctx)
	defer cancel()
	call := &sealCall{cancel: cancel}
	v.event(func(c *core.Core) { c.SealQueued(a.Copy, true) })
	err := v.hit(faultpoint.PrimarySeal)
	if err == nil {
		err = v.m.sealQueue(a.Copy.Disk).run(ctx, func() (err error) {
			v.event(func(c *core.Core) {
				v.seals[a.Copy] = call
				c.SealQueued(a.Copy, false)
			})
			replica, sealed, err = v.sealMember(ctx, a, call)
			return err
		})
	}
	v.event(func(c *core.Core) {
		delete(v.seals, a.Copy)
		if call.abort != nil && err != nil && !errors.Is(err, block.ErrStale) {
			err = call.abort
		}
		if a.Copy.Tag == nil {
			a.Copy.Tag = newLane(v, a.Copy)
		}
		c.Sealed(a.Copy, replica, sealed, err)
		if replica != nil && !replica.Remote() && !a.Copy.IsSealed() { // the core rejected the seal, and closes only links
			replica.Close()
		}
	})
}

// sealMember connects to a replica and seals it.
func (v *volume) sealMember(ctx context.Context, a core.SealCopy, call *sealCall) (member.Replica, block.Sealed, error) {
	replica, err := v.m.cfg.Replicas.Member(ctx, a.Volume, a.Copy.Disk)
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
func (v *volume) restoreChosen(ctx context.Context, replica member.Replica, a core.SealCopy, s *block.Sealed) error {
	g := v.core.Generation()
	if len(s.Lost) == 0 && s.Generation >= a.Seal.Admitted {
		return nil
	}
	var err error
	gone := slices.DeleteFunc(slices.Clone(s.Unsettled), func(r block.RunIndex) bool { return slices.Contains(a.Seal.Born, r) })
	if len(gone) > 0 { // first, because Restore erases the evidence that explains them
		err = replica.Settle(ctx, g, nil, gone)
	}
	if err == nil {
		err = replica.Restore(ctx, g, a.Seal.Born)
	}
	s.Lost, s.Generation = nil, g
	return err
}

func (v *volume) abortSeal(a core.AbortSeal) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if call := v.seals[a.Copy]; call != nil {
		call.abort = a.Reason
		call.cancel()
	}
}
