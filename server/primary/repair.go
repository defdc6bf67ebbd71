package primary

import (
	"math/rand/v2"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/equalise"
	"github.com/gabion-storage/gabion/server/primary/internal/pace"
)

// repairBuffers holds buffers of core.RepairStep bytes.
var repairBuffers = sync.Pool{New: func() any { return new([core.RepairStep]byte) }}

// equalise carries out an Equalise and reports its result.
func (v *volume) equalise(a core.Equalise) {
	began, turn := time.Now(), a.Op.Turn()
	copied, of, err := v.repair(a, turn.Work)
	if a.Paced {
		v.m.endTurn(a.To.Disk, turn, a.Length-copied, copied, time.Since(began))
	}
	v.event(func(c *core.Core) { c.Equalised(a, copied, of, err) })
}

// diskPair names the repairs between two disks that share a limit. Paced ones have their own, so
// that a full window does not delay the repairs that requests wait for.
type diskPair struct {
	from, to block.DiskID
	paced    bool
}

// repairSlot waits until one more repair may run between two disks.
func (m *Manager) repairSlot(key diskPair) (release func()) {
	limit := maxRepairSteps
	if key.paced {
		limit = pace.MaxWindow
	}
	pair, _ := m.pairs.LoadOrStore(key, make(chan struct{}, limit))
	slots := pair.(chan struct{})
	slots <- struct{}{}
	return func() { <-slots }
}

// repair compares a range of two replicas block by block and copies the blocks that differ. of is
// the replica that caused err.
func (v *volume) repair(a core.Equalise, work core.Work) (copied int64, of *core.Copy, err error) {
	size := int64(equalise.MaxStep)
	if a.Paced && !a.MayBeSlow && v.m.streamTo(a.To.Disk, work).Contended() {
		size = equalise.ContendedStep
	}
	job := equalise.Job{
		From: a.From.Member, To: a.To.Member, Generation: v.core.Generation(), Sequence: a.Sequence,
		Offset: a.Offset, Length: a.Length, All: a.All, Resyncs: a.Resyncs(), Migrates: a.Migrates(),
	}
	sides := [2]*core.Copy{equalise.Source: a.From, equalise.Target: a.To}
	for _, part := range job.Split(size) {
		release := v.m.repairSlot(diskPair{a.From.Disk, a.To.Disk, a.Paced})
		r := v.repairStep(part, sides)
		release()
		if copied += r.Copied; r.Err != nil {
			return copied, sides[r.Of], r.Err
		}
	}
	return copied, nil, nil
}

// repairStep runs one step. The calls of a batch run concurrently, the first on this goroutine.
func (v *volume) repairStep(job equalise.Job, sides [2]*core.Copy) equalise.Result {
	buf := repairBuffers.Get().(*[core.RepairStep]byte)
	defer repairBuffers.Put(buf)
	run := func(c equalise.Call) error {
		defer v.beginStep(sides[c.Side])()
		return c.Do(v.ctx)
	}
	step := equalise.NewStep(job, rand.Uint64(), buf[:])
	for calls := step.Next(); len(calls) > 0; calls = step.Next() {
		errs := make([]error, len(calls))
		var others sync.WaitGroup
		for i := 1; i < len(calls); i++ {
			others.Go(func() { errs[i] = run(calls[i]) })
		}
		errs[0] = run(calls[0])
		others.Wait()
		for i, err := range errs {
			if err != nil {
				step.Failed(calls[i], err)
			}
		}
	}
	return step.Result()
}

// readDirtyBits returns the union of several replicas' dirty bits. of is the replica that caused
// err.
func (v *volume) readDirtyBits(a core.ReadMarks) (all []block.ExtentMarks, of *core.Copy, err error) {
	for _, cp := range a.Of {
		end := v.beginStep(cp)
		list, err := cp.Member.Marks(v.ctx, v.core.Generation())
		end()
		if err != nil {
			return nil, cp, err
		}
		all = equalise.MergeDirtyBits(all, list)
	}
	return all, nil, nil
}
