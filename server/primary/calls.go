package primary

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// This file executes a core's calls to replicas and to the metadata service, each on its own
// goroutine.

// call makes the calls that an action asks for, and reports their outcome.
func (v *volume) call(a core.Action) {
	switch a := a.(type) {
	case core.SealReplica:
		v.seal(a)
	case core.ReportStamps:
		err := submit(v.ctx, v.m.witness.routine, a)
		v.event(func(c *core.Core) { c.StampsReported(a, err) })
	case core.MeetGroup:
		v.meetGroup(a)
	case core.ReadDirtyBits:
		dirtyBits, of, err := v.readDirtyBits(a)
		v.event(func(c *core.Core) { c.DirtyBitsRead(a, dirtyBits, of, err) })
	case core.AskTurn:
		v.awaitTurn(a)
	case core.RepairRange:
		v.repairRange(a)
	case core.Check:
		v.check(a)
	case core.Survey:
		v.survey(a)
	case core.Fetch:
		v.fetch(a)
	case core.ReportRestore:
		v.reportRestore(a)
	case core.ReportScrub:
		_, err := queued(v.ctx, v.m.commands, func(ctx context.Context) (struct{}, error) {
			return struct{}{}, v.m.cfg.Metadata.ReportScrub(ctx, v.id, v.core.Generation(), a.Scrub)
		})
		v.event(func(c *core.Core) { c.ScrubReported(a, err) })
	case core.Place:
		groups, err := queued(v.ctx, v.m.queries, func(ctx context.Context) ([]core.ExtentGroup, error) {
			return v.m.cfg.Metadata.PlaceExtentGroups(ctx, v.id, v.core.Generation(), a.ExtentGroups)
		})
		v.event(func(c *core.Core) { c.Placed(groups, err) })
	case core.ReportFull:
		remedy, err := queued(v.ctx, v.m.queries, func(ctx context.Context) (core.Remedy, error) {
			return v.m.cfg.Metadata.ReportFull(ctx, v.id, v.core.Generation(), a.Disk, a.ExtentGroups)
		})
		v.event(func(c *core.Core) { c.FullReported(a, remedy, err) })
	case core.ReadMap:
		m, err := queued(v.ctx, v.m.queries, func(ctx context.Context) (core.Map, error) {
			v.event((*core.Core).MapReadAdmitted)
			return v.m.cfg.Metadata.ReadMap(ctx, v.id)
		})
		v.event(func(c *core.Core) { c.MapRead(m, err) })
	case core.Replace:
		v.replace(a)
	case core.Send:
		v.send(a)
	default:
		v.callReplica(v.ctx, v.core.Generation(), a)
	}
}

// callReplica is call for the actions that are a single call to one replica.
func (v *volume) callReplica(ctx context.Context, g block.Generation, a core.Action) {
	switch a := a.(type) {
	case core.AskLease:
		err := a.Replica.Handle.GrantLease(ctx, g)
		v.event(func(c *core.Core) { c.LeaseGranted(a.Replica, err) })
	case core.AllocateGroups:
		err := v.atFaultPoint(faultpoint.PrimaryAllocation, func() error { return a.Replica.Handle.Allocate(ctx, g, a.ExtentGroups) })
		v.event(func(c *core.Core) { c.Allocated(a.Replica, err) })
	case core.StoreLayout:
		err := a.Replica.Handle.StoreLayout(ctx, g, a.Layout)
		v.event(func(c *core.Core) { c.LayoutStored(a, err) })
	case core.StoreStamp:
		err := a.Replica.Handle.StoreStamp(ctx, g, a.Stamp)
		v.event(func(c *core.Core) { c.StampStored(a, err) })
	case core.GrowReplica:
		err := v.atFaultPoint(faultpoint.PrimaryGrow, func() error { return a.Replica.Handle.Grow(ctx, g, a.Size) })
		v.event(func(c *core.Core) { c.Grown(a.Replica, err) })
	case core.ClearDirtyBits:
		err := v.clearDirtyBits(a)
		v.event(func(c *core.Core) { c.Cleared(a.Replica, err) })
	case core.RestoreGroups:
		err := a.Replica.Handle.Restore(ctx, g, a.ExtentGroups)
		v.event(func(c *core.Core) { c.Restored(a.Replica, err) })
	case core.ArriveGroups:
		err := v.atFaultPoint(faultpoint.PrimaryArrive, func() error { return a.Replica.Handle.Arrive(ctx, g, a.ExtentGroups) })
		v.event(func(c *core.Core) {
			if a.Replica.Tag == nil {
				a.Replica.Tag = newLane(v, a.Replica)
			}
			c.Arrived(a.Replica, err)
		})
	case core.SettleGroups:
		err := v.atFaultPoint(faultpoint.PrimarySettle, func() error { return a.Replica.Handle.Settle(ctx, g, a.Here, a.Gone) })
		v.event(func(c *core.Core) { c.Settled(a, err) })
	case core.StartClone:
		err := v.atFaultPoint(faultpoint.PrimaryClone, func() error {
			defer v.beginStep(a.Replica)()
			return a.Handle.StartClone(ctx, g, a.Clone)
		})
		v.event(func(c *core.Core) { c.CloneStarted(a, err) })
	case core.AwaitClone:
		err := v.atFaultPoint(faultpoint.PrimaryFinishClone, func() error { return a.Handle.FinishClone(ctx, g, a.Volume) })
		v.event(func(c *core.Core) { c.CloneAwaited(a, err) })
	case core.ListStale:
		end := v.beginStep(a.Replica)
		regions, err := a.Replica.Handle.Stale(ctx, g)
		end()
		v.event(func(c *core.Core) { c.StaleListed(a.Replica, regions, err) })
	case core.HangUp:
		a.Handle.Close()
	default:
		panic(fmt.Sprintf("primary: no such action: %T", a))
	}
}

// atFaultPoint makes a call, unless an injected fault fails it first.
func (v *volume) atFaultPoint(point string, call func() error) error {
	if err := v.hit(point); err != nil {
		return err
	}
	return call()
}

// meetGroup bypasses the manager's queues. The call waits for other volumes, which may be behind it
// in a queue.
func (v *volume) meetGroup(step core.MeetGroup) {
	ctx, cancel := context.WithTimeout(v.ctx, metadataTimeout)
	attempt, err := v.m.cfg.Metadata.MeetGroup(ctx, v.id, v.core.Generation(), step)
	cancel()
	v.event(func(c *core.Core) { c.GroupMet(step, attempt, err) })
}

// replace requests a new placement for an extent group once a migration slot is free. An urgent migration
// needs none.
func (v *volume) replace(a core.Replace) {
	slots := v.slotsFor(a.ExtentGroup).take(v.untilUrgent())
	if v.ctx.Err() != nil { // the core has ended
		slots.free()
		return
	}
	ctx, cancel := context.WithTimeout(v.ctx, metadataTimeout)
	group, err := v.m.cfg.Metadata.ReplaceDisk(ctx, v.id, v.core.Generation(), a.ExtentGroup)
	cancel()
	v.event(func(c *core.Core) {
		v.slotIn = slots
		c.Replaced(group, err)
	})
}

// endMigration frees the volume's migration slot, if it holds one.
func (v *volume) endMigration() {
	v.mu.Lock()
	slots := v.slotIn
	v.slotIn = nil
	v.mu.Unlock()
	slots.free()
}

func (v *volume) send(a core.Send) {
	if _, growth := a.Command.(core.ConfirmSize); growth {
		defer v.beginResize()()
	}
	var err error
	var version block.Version
	if _, detach := a.Command.(core.ConfirmDetach); detach {
		err = v.hit(faultpoint.PrimaryDetach)
	}
	if err == nil {
		version, err = queued(v.ctx, v.m.commands, func(ctx context.Context) (block.Version, error) {
			return v.m.cfg.Metadata.Propose(ctx, a.Fence, a.Command)
		})
	}
	if err == nil {
		switch a.Command.(type) {
		case core.CommitExtentGroups:
			err = v.hit(faultpoint.PrimaryAllocationCommitted)
		case core.MoveExtentGroup, core.DropReplica:
			err = v.hit(faultpoint.PrimaryMoved)
		case core.TakeClone:
			err = v.hit(faultpoint.PrimaryCloneTaken)
		}
	}
	v.event(func(c *core.Core) { c.Proposed(version, err) })
}

func (v *volume) clearDirtyBits(a core.ClearDirtyBits) error {
	if a.Expire {
		return a.Replica.Handle.ExpireDirtyBits(v.ctx, v.core.Generation(), a.Upto)
	}
	return a.Replica.Handle.ClearDirtyBits(v.ctx, v.core.Generation(), a.Upto, a.Equal)
}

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
