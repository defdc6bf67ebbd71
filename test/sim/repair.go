package sim

import (
	"context"
	"math/bits"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/repair"
)

// This file schedules the calls of the production repair code.

// readDirtyBits reads the replicas' dirty bits one after another and merges them.
func (v *volume) readDirtyBits(a core.ReadDirtyBits, left []*core.Replica, all []block.DirtyExtent) {
	if len(left) == 0 {
		v.dirty = 0
		for _, x := range all {
			v.dirty += bits.OnesCount64(x.Regions)
		}
		v.tracef("volume: %d extents are marked", len(all))
		v.event(func(c *core.Core) { c.DirtyBitsRead(a, all, nil, nil) })
		return
	}
	rep, g := left[0], v.core.Generation()
	var dirty []block.DirtyExtent
	m := rep.Handle
	v.call(looks, m, func() (err error) {
		dirty, err = m.DirtyExtents(context.Background(), g)
		return err
	}, func(err error) {
		if err != nil {
			v.event(func(c *core.Core) { c.DirtyBitsRead(a, nil, rep, err) })
			return
		}
		v.readDirtyBits(a, left[1:], repair.MergeDirtyBits(all, dirty))
	})
}

// callKinds maps the calls of a repair to the disk operations that a scenario can stall.
var callKinds = [...]kind{repair.Inspects: looks, repair.Resolves: repairs, repair.Reads: reads, repair.Writes: repairs}

// repairRange carries out a RepairRange, in steps of either size that production uses.
func (v *volume) repairRange(a core.RepairRange) {
	v.runSteps(a, repair.Split(a, oneOf[int64](v.rand, repair.ContendedStep, repair.MaxStep)), 0)
}

func (v *volume) runSteps(a core.RepairRange, left []core.RepairRange, copied int64) {
	buffer := v.takeBuffer()
	step := repair.NewStep(left[0], v.core.Generation(), v.rand.Uint64(), buffer)
	v.runTask(step, left[0].Offset, left[0].Length, func() {
		r := step.Result()
		v.releaseBuffer(buffer, r.Err)
		if copied += r.Copied; r.Err == nil && len(left) > 1 {
			v.runSteps(a, left[1:], copied)
			return
		}
		v.tracef("volume: disk %d made equal to %d in [%d, +%d) seq %d, %d bytes copied: %s",
			diskOf(a.To.Handle), diskOf(a.From.Handle), a.Offset, a.Length, a.Sequence, copied, outcome(r.Err))
		v.event(func(c *core.Core) { c.RangeRepaired(a, copied, r.Of, r.Err) })
	})
}

// runTask runs a task to its end, and then calls done. The writes of a batch count as the whole range.
func (v *volume) runTask(s repair.Task, off, length int64, done func()) {
	calls := s.Next()
	left := len(calls)
	if left == 0 {
		done()
		return
	}
	for _, c := range calls {
		k, on := callKinds[c.Kind], c.Replica.Handle
		if l := linkOf(on); l != nil && c.Kind == repair.Writes {
			l.charged += length / int64(len(calls))
		}
		began := v.core.BeginStep(c.Replica)
		v.call(k, on, func() error {
			if k == repairs {
				handleOf(on).beforeChainEdit()
			}
			err := c.Do(context.Background())
			if err != nil || k == repairs {
				v.tracef("disk %d: call of kind %v in the repair at %d: %s", diskOf(on), k, off, outcome(err))
			}
			return err
		}, func(err error) {
			if v.core.EndStep(c.Replica, began); err != nil {
				s.Failed(c, err)
			}
			if left--; left == 0 {
				v.runTask(s, off, length, done)
			}
		})
	}
}

func (v *volume) takeBuffer() (buffer []byte) {
	n := len(v.buffers)
	if n == 0 {
		return make([]byte, block.MaxFill)
	}
	buffer, v.buffers = v.buffers[n-1], v.buffers[:n-1]
	return buffer
}

// releaseBuffer keeps a repair's buffer for reuse. After an error, a late call may still use it.
func (v *volume) releaseBuffer(buffer []byte, err error) {
	if err == nil {
		v.buffers = append(v.buffers, buffer)
	}
}

// takeTurn models pacing: now and then a step of a resync or migration waits before it locks its
// range. The seed chooses the window, and a step that waited narrows it until the next one.
func (v *volume) takeTurn(a core.AskTurn) {
	v.count("step")
	var wait time.Duration
	windows := [...]int{16, 1, 16, 4, 8}
	a.Window = windows[v.seed%uint64(len(windows))]
	if v.chance(5) {
		wait, a.Window = v.between(0, 100*time.Millisecond), 1
	}
	v.later(wait, func() { v.event(func(c *core.Core) { c.TurnCame(a, wait > 0) }) })
}
