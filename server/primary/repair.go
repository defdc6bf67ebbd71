package primary

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/internal/pace"
	"github.com/gabion-storage/gabion/server/primary/repair"
)

// repairBuffers holds buffers of core.RepairStep bytes.
var repairBuffers = sync.Pool{New: func() any { return new([core.RepairStep]byte) }}

// repairRange carries out a RepairRange and reports its result.
func (v *volume) repairRange(a core.RepairRange) {
	began, turn := time.Now(), a.Op.Turn()
	copied, of, err := v.repair(a, turn.Work)
	if a.Paced {
		v.m.endTurn(a.To.Disk, turn, a.Length-copied, copied, time.Since(began))
	}
	v.event(func(c *core.Core) { c.RangeRepaired(a, copied, of, err) })
}

// diskPair names the repairs between two disks that share a limit. Paced ones have their own, so
// that a full window does not delay the repairs that requests wait for.
type diskPair struct {
	from, to block.DiskID
	paced    bool
}

// repairSlot waits until one more repair may run between two disks. Other volumes may keep the slots
// to a slow disk for minutes. A resync therefore stops waiting when its link is closed, and then fails.
func (m *Manager) repairSlot(from, to *core.Replica, paced, resync bool) (release func()) {
	key, limit := diskPair{from.Disk, to.Disk, paced}, maxRepairSteps
	if paced {
		limit = pace.MaxWindow
	}
	pair, _ := m.pairs.LoadOrStore(key, make(chan struct{}, limit))
	slots := pair.(chan struct{})
	var poll <-chan time.Time
	if resync {
		poll = time.Tick(core.TickEvery / 2)
	}
	for {
		select {
		case slots <- struct{}{}:
			return func() { <-slots }
		case <-poll:
			if to.Handle.Err() != nil {
				return func() {}
			}
		}
	}
}

// repair compares a range of two replicas block by block and copies the blocks that differ. of is
// the replica that caused err.
func (v *volume) repair(a core.RepairRange, work core.Work) (copied int64, of *core.Replica, err error) {
	size := int64(repair.MaxStep)
	if a.Paced && !a.MayBeSlow && v.m.streamTo(a.To.Disk, work).Contended() {
		size = repair.ContendedStep
	}
	for _, part := range repair.Split(a, size) {
		release := v.m.repairSlot(a.From, a.To, a.Paced, a.Resyncs())
		buf := repairBuffers.Get().(*[core.RepairStep]byte)
		step := repair.NewStep(part, v.core.Generation(), rand.Uint64(), buf[:])
		v.runTask(step)
		repairBuffers.Put(buf)
		release()
		r := step.Result()
		if copied += r.Copied; r.Err != nil {
			return copied, r.Of, r.Err
		}
	}
	return copied, nil, nil
}

// maxTaskCalls limits the concurrent calls of one task.
const maxTaskCalls = 8

// runTask runs a task to its end. The calls of a batch run concurrently, the last on this goroutine.
func (v *volume) runTask(t repair.Task) {
	for calls := t.Next(); len(calls) > 0; calls = t.Next() {
		errs, last := make([]error, len(calls)), len(calls)-1
		run := func(i int) error {
			defer v.beginStep(calls[i].Replica)()
			errs[i] = calls[i].Do(v.ctx)
			return nil
		}
		var others errgroup.Group
		others.SetLimit(maxTaskCalls - 1)
		for i := range last {
			others.Go(func() error { return run(i) })
		}
		_, _ = run(last), others.Wait() // the errors are in errs
		for i, err := range errs {
			if err != nil {
				t.Failed(calls[i], err)
			}
		}
	}
}

// readDirtyBits returns the union of several replicas' dirty bits. of is the replica that caused
// err.
func (v *volume) readDirtyBits(a core.ReadDirtyBits) (all []block.DirtyExtent, of *core.Replica, err error) {
	for _, rep := range a.Of {
		end := v.beginStep(rep)
		list, err := rep.Handle.DirtyExtents(v.ctx, v.core.Generation())
		end()
		if err != nil {
			return nil, rep, err
		}
		all = repair.MergeDirtyBits(all, list)
	}
	return all, nil, nil
}

// check carries out a Check and reports its result.
func (v *volume) check(a core.Check) {
	began := time.Now()
	release := v.m.repairSlot(a.Sources[0], a.Targets[len(a.Targets)-1], !a.Turn.IsZero(), a.Resync)
	buf := repairBuffers.Get().(*[core.RepairStep]byte)
	k := repair.NewChecker(a, v.core.Generation(), rand.Uint64(), buf[:])
	v.runTask(k)
	repairBuffers.Put(buf)
	release()
	r := k.Result()
	if !a.Turn.IsZero() {
		v.m.endTurn(a.Turn, a.Op.Turn(), a.Length-r.Copied, max(r.Copied, r.Checked), time.Since(began))
	}
	v.event(func(c *core.Core) { c.Checked(a, r) })
}

func (v *volume) survey(a core.Survey) {
	repair.Relate(a, v.core.Generation(), blockingDriver{v.m.cfg.Replicas, v}, func() {})
	var running sync.WaitGroup
	for _, rep := range a.Of {
		running.Go(func() {
			end := v.beginStep(rep)
			data := repair.FindData(v.ctx, a, v.core.Generation(), rep.Handle)
			end()
			v.event(func(c *core.Core) { c.Surveyed(a, rep, data) })
		})
	}
	running.Wait()
}

// blockingDriver makes the calls of a relation on its caller's goroutine.
type blockingDriver struct {
	repair.Lineage
	v *volume
}

func (d blockingDriver) Call(rep *core.Replica, do func(context.Context) error, then func(error)) {
	end := d.v.beginStep(rep)
	err := do(d.v.ctx)
	end()
	then(err)
}

func (d blockingDriver) ReadGroupMap(id block.VolumeID, group block.GroupIndex, then func(core.Map, error)) {
	m := d.v.m
	then(queued(d.v.ctx, m.queries, func(ctx context.Context) (core.Map, error) {
		return m.cfg.Metadata.ReadGroupMap(ctx, id, group)
	}))
}
