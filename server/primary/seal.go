package primary

import (
	"context"
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
)

// sealCall is a SealCopy that has left the disk's queue. The volume's mu guards it.
type sealCall struct {
	member Member // nil until the replica has been reached
	cancel context.CancelFunc
	abort  error // why the core has cancelled it, or nil
}

// seal carries out a SealCopy. It has no deadline: the core watches its progress.
func (v *volume) seal(a SealCopy) {
	var member Member
	var sealed block.Sealed
	ctx, cancel := context.WithCancel(v.ctx)
	defer cancel()
	call := &sealCall{cancel: cancel}
	v.event(func(c *Core) { c.SealQueued(a.Copy, true) })
	err := v.hit(faultpoint.PrimarySeal)
	if err == nil {
		err = v.m.sealQueue(a.Copy.Disk).run(ctx, func() (err error) {
			v.event(func(c *Core) {
				v.seals[a.Copy] = call
				c.SealQueued(a.Copy, false)
			})
			member, sealed, err = v.sealMember(ctx, a, call)
			return err
		})
	}
	v.event(func(c *Core) {
		delete(v.seals, a.Copy)
		if call.abort != nil && err != nil && !errors.Is(err, block.ErrStale) {
			err = call.abort
		}
		if a.Copy.Tag == nil {
			a.Copy.Tag = newLane(v, a.Copy)
		}
		c.Sealed(a.Copy, member, sealed, err)
		if local, ok := member.(abandoner); ok && !a.Copy.IsSealed() { // the core rejected the seal
			local.Abandon()
		}
	})
}

// sealMember connects to a replica and seals it.
func (v *volume) sealMember(ctx context.Context, a SealCopy, call *sealCall) (Member, block.Sealed, error) {
	member, err := v.m.cfg.Replicas.Member(ctx, a.Volume, a.Copy.Disk)
	if err != nil {
		return nil, block.Sealed{}, err
	}
	v.mu.Lock()
	call.member = member
	v.mu.Unlock()
	_, a.Seal.Layouts = member.(LayoutKeeper)
	sealed, err := member.Seal(ctx, a.Seal)
	if err == nil && a.Chosen {
		err = v.restoreChosen(ctx, member, a, &sealed)
	}
	if err != nil {
		hangUp(member)
	}
	return member, sealed, err
}

// restoreChosen makes a replica usable that an operator chose because no better one exists. It
// fills missing extents with zeros, and accepts a rolled-back disk.
func (v *volume) restoreChosen(ctx context.Context, member Member, a SealCopy, s *block.Sealed) error {
	g := v.core.Generation()
	if len(s.Lost) == 0 && s.Generation >= a.Seal.Admitted {
		return nil
	}
	var err error
	gone := slices.DeleteFunc(slices.Clone(s.Unsettled), func(r block.RunIndex) bool { return slices.Contains(a.Seal.Born, r) })
	if len(gone) > 0 { // first, because Restore erases the evidence that explains them
		err = member.Settle(ctx, g, nil, gone)
	}
	if err == nil {
		err = member.Restore(ctx, g, a.Seal.Born)
	}
	s.Lost, s.Generation = nil, g
	return err
}

func (v *volume) abortSeal(a AbortSeal) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if call := v.seals[a.Copy]; call != nil {
		call.abort = a.Reason
		call.cancel()
	}
}
