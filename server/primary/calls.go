package primary

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// This file executes a core's calls to replicas and to the metadata service, each on its own
// goroutine.

// call makes the call that an action asks for, and reports its outcome.
func (v *volume) call(a core.Action) {
	switch a := a.(type) {
	case core.SealReplica:
		v.seal(a)
	case core.AskLease:
		err := a.Replica.Handle.GrantLease(v.ctx, v.core.Generation())
		v.event(func(c *core.Core) { c.LeaseGranted(a.Replica, err) })
	case core.AllocateGroups:
		v.allocate(a)
	case core.StoreLayout:
		v.storeLayout(a)
	case core.StoreStamp:
		err := a.Replica.Handle.StoreStamp(v.ctx, v.core.Generation(), a.Stamp)
		v.event(func(c *core.Core) { c.StampStored(a, err) })
	case core.ReportStamps:
		v.reportStamps(a)
	case core.GrowReplica:
		err := v.hit(faultpoint.PrimaryGrow)
		if err == nil {
			err = a.Replica.Handle.Grow(v.ctx, v.core.Generation(), a.Size)
		}
		v.event(func(c *core.Core) { c.Grown(a.Replica, err) })
	case core.ClearDirtyBits:
		err := v.clearDirtyBits(a)
		v.event(func(c *core.Core) { c.Cleared(a.Replica, err) })
	case core.RestoreGroups:
		err := a.Replica.Handle.Restore(v.ctx, v.core.Generation(), a.ExtentGroups)
		v.event(func(c *core.Core) { c.Restored(a.Replica, err) })
	case core.ArriveGroups:
		v.arrive(a)
	case core.SettleGroups:
		v.cleanUp(a)
	case core.StartClone:
		v.startClone(a)
	case core.AwaitClone:
		v.finishClone(a)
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
	case core.ListStale:
		v.listStale(a)
	case core.ReportScrub:
		v.reportScrub(a)
	case core.Fetch:
		v.fetch(a)
	case core.ReportRestore:
		v.reportRestore(a)
	case core.HangUp:
		a.Handle.Close()
	case core.Place:
		v.place(a)
	case core.Replace:
		v.replace(a)
	case core.ReportFull:
		v.reportFull(a)
	case core.Send:
		v.send(a)
	case core.ReadMap:
		v.readMap()
	default:
		panic(fmt.Sprintf("primary: no such action: %T", a))
	}
}

func (v *volume) place(a core.Place) {
	groups, err := queued(v.ctx, v.m.queries, func(ctx context.Context) ([]core.ExtentGroup, error) {
		return v.m.cfg.Metadata.PlaceExtentGroups(ctx, v.id, v.core.Generation(), a.ExtentGroups)
	})
	v.event(func(c *core.Core) { c.Placed(groups, err) })
}

func (v *volume) readMap() {
	m, err := queued(v.ctx, v.m.queries, func(ctx context.Context) (core.Map, error) {
		v.event((*core.Core).MapReadAdmitted)
		return v.m.cfg.Metadata.ReadMap(ctx, v.id)
	})
	v.event(func(c *core.Core) { c.MapRead(m, err) })
}

func (v *volume) reportFull(a core.ReportFull) {
	remedy, err := queued(v.ctx, v.m.queries, func(ctx context.Context) (core.Remedy, error) {
		return v.m.cfg.Metadata.ReportFull(ctx, v.id, v.core.Generation(), a.Disk, a.ExtentGroups)
	})
	v.event(func(c *core.Core) { c.FullReported(a, remedy, err) })
}

func (v *volume) allocate(a core.AllocateGroups) {
	err := v.hit(faultpoint.PrimaryAllocation)
	if err == nil {
		err = a.Replica.Handle.Allocate(v.ctx, v.core.Generation(), a.ExtentGroups)
	}
	v.event(func(c *core.Core) { c.Allocated(a.Replica, err) })
}

func (v *volume) storeLayout(a core.StoreLayout) {
	err := a.Replica.Handle.StoreLayout(v.ctx, v.core.Generation(), a.Layout)
	v.event(func(c *core.Core) { c.LayoutStored(a, err) })
}

func (v *volume) arrive(a core.ArriveGroups) {
	err := v.hit(faultpoint.PrimaryArrive)
	if err == nil {
		err = a.Replica.Handle.Arrive(v.ctx, v.core.Generation(), a.ExtentGroups)
	}
	v.event(func(c *core.Core) {
		if a.Replica.Tag == nil {
			a.Replica.Tag = newLane(v, a.Replica)
		}
		c.Arrived(a.Replica, err)
	})
}

func (v *volume) cleanUp(a core.SettleGroups) {
	err := v.hit(faultpoint.PrimarySettle)
	if err == nil {
		err = a.Replica.Handle.Settle(v.ctx, v.core.Generation(), a.Here, a.Gone)
	}
	v.event(func(c *core.Core) { c.Settled(a, err) })
}

func (v *volume) startClone(a core.StartClone) {
	err := v.hit(faultpoint.PrimaryClone)
	if err == nil {
		end := v.beginStep(a.Replica)
		err = a.Handle.StartClone(v.ctx, v.core.Generation(), a.Clone)
		end()
	}
	v.event(func(c *core.Core) { c.CloneStarted(a, err) })
}

func (v *volume) finishClone(a core.AwaitClone) {
	err := v.hit(faultpoint.PrimaryFinishClone)
	if err == nil {
		err = a.Handle.FinishClone(v.ctx, v.core.Generation(), a.Volume)
	}
	v.event(func(c *core.Core) { c.CloneAwaited(a, err) })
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
