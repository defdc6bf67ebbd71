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
	case core.SealCopy:
		v.seal(a)
	case core.AskPromise:
		err := a.Copy.Member.Promise(v.ctx, v.core.Generation())
		v.event(func(c *core.Core) { c.Promised(a.Copy, err) })
	case core.BirthRuns:
		err := v.hit(faultpoint.PrimaryBirth)
		if err == nil {
			err = a.Copy.Member.Birth(v.ctx, v.core.Generation(), a.Runs)
		}
		v.event(func(c *core.Core) { c.Born(a.Copy, err) })
	case core.StoreLayout:
		v.storeLayout(a)
	case core.StoreStamp:
		err := a.Copy.Member.StoreStamp(v.ctx, v.core.Generation(), a.Stamp)
		v.event(func(c *core.Core) { c.StampStored(a, err) })
	case core.ReportStamps:
		v.reportStamps(a)
	case core.GrowCopy:
		err := v.hit(faultpoint.PrimaryGrow)
		if err == nil {
			err = a.Copy.Member.Grow(v.ctx, v.core.Generation(), a.Size)
		}
		v.event(func(c *core.Core) { c.Grown(a.Copy, err) })
	case core.ClearMarks:
		err := v.clearMarks(a)
		v.event(func(c *core.Core) { c.Cleared(a.Copy, err) })
	case core.RestoreRuns:
		err := a.Copy.Member.Restore(v.ctx, v.core.Generation(), a.Runs)
		v.event(func(c *core.Core) { c.Restored(a.Copy, err) })
	case core.ArriveRun:
		v.arrive(a)
	case core.SettleRuns:
		v.cleanUp(a)
	case core.CutCopy:
		v.startClone(a)
	case core.FinishCopy:
		v.finishClone(a)
	case core.MeetGroup:
		v.meetGroup(a)
	case core.ReadMarks:
		dirtyBits, of, err := v.readDirtyBits(a)
		v.event(func(c *core.Core) { c.Marked(a, dirtyBits, of, err) })
	case core.AskTurn:
		v.awaitTurn(a)
	case core.Equalise:
		v.equalise(a)
	case core.Check:
		v.check(a)
	case core.Survey:
		v.survey(a)
	case core.ListStale:
		v.listStale(a)
	case core.ReportScrub:
		v.reportScrub(a)
	case core.HangUp:
		a.Member.Close()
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
	runs, err := queued(v.ctx, v.m.queries, func(ctx context.Context) ([]core.Run, error) {
		return v.m.cfg.Metadata.PlaceRuns(ctx, v.id, v.core.Generation(), a.Runs)
	})
	v.event(func(c *core.Core) { c.Placed(runs, err) })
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
		return v.m.cfg.Metadata.ReportFull(ctx, v.id, v.core.Generation(), a.Disk, a.Runs)
	})
	v.event(func(c *core.Core) { c.FullReported(a, remedy, err) })
}

func (v *volume) storeLayout(a core.StoreLayout) {
	err := a.Copy.Member.StoreLayout(v.ctx, v.core.Generation(), a.Layout)
	v.event(func(c *core.Core) { c.LayoutStored(a, err) })
}

func (v *volume) arrive(a core.ArriveRun) {
	err := v.hit(faultpoint.PrimaryArrive)
	if err == nil {
		err = a.Copy.Member.Arrive(v.ctx, v.core.Generation(), []block.RunIndex{a.Run})
	}
	v.event(func(c *core.Core) {
		if a.Copy.Tag == nil {
			a.Copy.Tag = newLane(v, a.Copy)
		}
		c.Arrived(a.Copy, err)
	})
}

func (v *volume) cleanUp(a core.SettleRuns) {
	err := v.hit(faultpoint.PrimarySettle)
	if err == nil {
		err = a.Copy.Member.Settle(v.ctx, v.core.Generation(), a.Here, a.Gone)
	}
	v.event(func(c *core.Core) { c.Settled(a, err) })
}

func (v *volume) startClone(a core.CutCopy) {
	err := v.hit(faultpoint.PrimaryCut)
	if err == nil {
		end := v.beginStep(a.Copy)
		err = a.Member.Cut(v.ctx, v.core.Generation(), a.Cut)
		end()
	}
	v.event(func(c *core.Core) { c.Cut(a, err) })
}

func (v *volume) finishClone(a core.FinishCopy) {
	err := v.hit(faultpoint.PrimaryFinishCut)
	if err == nil {
		err = a.Member.FinishCut(v.ctx, v.core.Generation(), a.Volume)
	}
	v.event(func(c *core.Core) { c.CopyFinished(a, err) })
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
	slots := v.slotsFor(a.Run).take(v.untilUrgent())
	if v.ctx.Err() != nil { // the core has ended
		slots.free()
		return
	}
	ctx, cancel := context.WithTimeout(v.ctx, metadataTimeout)
	run, err := v.m.cfg.Metadata.ReplaceDisk(ctx, v.id, v.core.Generation(), a.Run)
	cancel()
	v.event(func(c *core.Core) {
		v.slotIn = slots
		c.Replaced(run, err)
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
		case core.CommitRuns:
			err = v.hit(faultpoint.PrimaryBirthCommitted)
		case core.MoveRun, core.DropReplica:
			err = v.hit(faultpoint.PrimaryMoved)
		case core.TakeCut:
			err = v.hit(faultpoint.PrimaryCutTaken)
		}
	}
	v.event(func(c *core.Core) { c.Proposed(version, err) })
}

func (v *volume) clearMarks(a core.ClearMarks) error {
	if a.Expire {
		return a.Copy.Member.ExpireMarks(v.ctx, v.core.Generation(), a.Upto)
	}
	return a.Copy.Member.ClearMarks(v.ctx, v.core.Generation(), a.Upto, a.Equal)
}
