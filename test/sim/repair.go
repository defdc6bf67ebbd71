package sim

import (
	"context"
	"math/bits"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/equalise"
	"github.com/gabion-storage/gabion/server/replica/member"
)

// This file schedules the calls of the production repair code.

// readMarks reads the replicas' dirty bits one after another and merges them.
func (v *volume) readMarks(a core.ReadMarks, left []*core.Copy, all []block.ExtentMarks) {
	if len(left) == 0 {
		v.dirty = 0
		for _, x := range all {
			v.dirty += bits.OnesCount64(x.Regions)
		}
		v.tracef("volume: %d extents are marked", len(all))
		v.event(func(c *core.Core) { c.Marked(a, all, nil, nil) })
		return
	}
	cp, g := left[0], v.core.Generation()
	var marks []block.ExtentMarks
	m := cp.Member
	v.call(looks, m, func() (err error) {
		marks, err = m.Marks(context.Background(), g)
		return err
	}, func(err error) {
		if err != nil {
			v.event(func(c *core.Core) { c.Marked(a, nil, cp, err) })
			return
		}
		v.readMarks(a, left[1:], equalise.MergeDirtyBits(all, marks))
	})
}

// equaliseKinds maps the calls of a repair to the disk operations that a scenario can stall.
var equaliseKinds = [...]kind{equalise.Digests: looks, equalise.Reads: reads, equalise.Writes: repairs}

// equalise carries out an Equalise, in steps of either size that production uses.
func (v *volume) equalise(a core.Equalise) {
	job := equalise.Job{
		From: handleOf(a.From.Member), To: handleOf(a.To.Member), Generation: v.core.Generation(), Sequence: a.Sequence,
		Offset: a.Offset, Length: a.Length, All: a.All, Resyncs: a.Resyncs(), Migrates: a.Migrates(),
	}
	v.runSteps(a, job.Split(oneOf[int64](v.rand, equalise.ContendedStep, equalise.MaxStep)), 0)
}

func (v *volume) runSteps(a core.Equalise, left []equalise.Job, copied int64) {
	sides := [2]*core.Copy{equalise.Source: a.From, equalise.Target: a.To}
	buffer := v.takeBuffer()
	step := equalise.NewStep(left[0], v.rand.Uint64(), buffer)
	runBatches(v, step, left[0].Offset, func(c equalise.Call) replicaCall {
		return replicaCall{equaliseKinds[c.Kind], sides[c.Side].Member, c.Do}
	}, func() {
		r := step.Result()
		v.releaseBuffer(buffer, r.Err)
		var of *core.Copy
		if copied += r.Copied; r.Err != nil {
			of = sides[r.Of]
		} else if len(left) > 1 {
			v.runSteps(a, left[1:], copied)
			return
		}
		v.tracef("volume: disk %d made equal to %d in [%d, +%d) seq %d, %d bytes copied: %s",
			diskOf(a.To.Member), diskOf(a.From.Member), a.Offset, a.Length, a.Sequence, copied, outcome(r.Err))
		v.event(func(c *core.Core) { c.Equalised(a, copied, of, r.Err) })
	})
}

// stepper is a primary.Checker or an equalise.Step.
type stepper[Call any] interface {
	Next() []Call
	Failed(Call, error)
}

// replicaCall is a stepper's call as the scheduler needs it.
type replicaCall struct {
	kind kind
	on   member.Replica
	do   func(context.Context) error
}

// runBatches runs a stepper to its end, and then calls done. off identifies it in the trace.
func runBatches[Call any](v *volume, s stepper[Call], off int64, convert func(Call) replicaCall, done func()) {
	calls := s.Next()
	left := len(calls)
	if left == 0 {
		done()
		return
	}
	for _, original := range calls {
		c := convert(original)
		v.call(c.kind, c.on, func() error {
			if c.kind == repairs {
				handleOf(c.on).beforeChainEdit()
			}
			err := c.do(context.Background())
			if err != nil || c.kind == repairs {
				v.tracef("disk %d: call of kind %v in the repair at %d: %s", diskOf(c.on), c.kind, off, outcome(err))
			}
			return err
		}, func(err error) {
			if err != nil {
				s.Failed(original, err)
			}
			if left--; left == 0 {
				runBatches(v, s, off, convert, done)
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
