package core

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// Timeouts for replicas. They count ticks instead of time, so a primary that was itself stalled
// does not blame its replicas. A silent link has its own timeout.
const (
	LateTicks = 10 // 2 s: a remote read, or a mutation or record that another replica completed
	LongTicks = 75 // 15 s: a sync, unless others are slow too, or any other call

	excusedTicks   = 5    // 1 s: grace period after congestion
	congestedTicks = 150  // 30 s: any operation on a congested replica, beyond Copy.lag
	punchTicks     = 3000 // 10 min: the same for an operation whose work grows with the fragments
)

// Congested says, before a Tick, that a replica's disk or server is overloaded but makes progress.
// Marking it out would only add a resync to its load.
func (c *Core) Congested(cp *Copy) { cp.excused = c.ticks + excusedTicks }

func (c *Core) anyCongested() bool {
	return slices.ContainsFunc(c.replicas, func(cp *Copy) bool { return c.ticks <= cp.excused })
}

// MayDelay reports whether requests can come to wait for the replica's disk.
func (cp *Copy) MayDelay() bool { return cp.busy > 0 || cp.state > replicaSealed }

// excuses reports whether congestion explains that a replica has not answered for so many ticks.
// An operation punches if it trims, zeroes or removes a range.
func (c *Core) excuses(cp *Copy, waited int, punches bool) bool {
	return c.ticks <= cp.excused && (waited < congestedTicks+cp.lag || punches && waited < punchTicks)
}

// checkTimeouts disconnects remote replicas that have timed out. I/O to a local disk cannot be
// cancelled, so a local timeout sets VolumeStatus.Hung, which asks for another primary.
func (c *Core) checkTimeouts() {
	var late []*Copy
	c.hung = false
	blame := func(cp *Copy) {
		switch {
		case slices.Contains(late, cp):
		case cp.local:
			c.hung = true
		default:
			late = append(late, cp)
		}
	}
	for op := c.lists[opRunning].head; op != nil; op = op.next {
		if op.ticks++; op.ticks >= LateTicks {
			op.slow(func(cp *Copy) {
				if cp != nil && !c.excuses(cp, op.ticks, transferred(op.Req) == 0) {
					blame(cp)
				}
			})
		}
	}
	for _, cp := range c.replicas {
		if c.ticks > cp.excused {
			cp.lag = 0
		}
		if c.hangs(cp) {
			blame(cp)
		}
		// Such a seal is local: a remote one would have failed by now.
		if cp.state == replicaSealing && !cp.seal.queued && c.ticks-cp.seal.tick >= LongTicks {
			c.hung = true
		}
	}
	for _, cp := range late {
		if cp.host != nil { // only closing the host's link cancels a guest's calls
			cp = cp.host
		}
		c.lose(cp, errLate)
	}
}

var errLate = fmt.Errorf("%w: the replica timed out", block.ErrUnavailable)

// slow calls blame for each replica with an outstanding read, or with an outstanding mutation that
// another replica has completed.
func (op *Op) slow(blame func(*Copy)) {
	for i := range op.IOs {
		io := &op.IOs[i]
		if !io.answered && (io.Op == block.OpRead || op.doneAt(io.Offset)) {
			cp, _ := io.owner()
			blame(cp)
		}
	}
}

// doneAt reports whether any replica has completed the stretch at off. It must not read Err of an
// unanswered IO, which the driver may be writing.
func (op *Op) doneAt(off int64) bool {
	for i := range op.IOs {
		if io := &op.IOs[i]; io.answered && io.Err == nil && io.Offset == off {
			return true
		}
	}
	return false
}

// hangs ages a replica's calls by one tick and reports whether one has timed out. A slow sync,
// stamp or layout record is not a failure while another replica's is slow too.
func (c *Core) hangs(cp *Copy) bool {
	long := false
	for _, k := range cp.calls() {
		if !k.running {
			k.ticks = 0
			continue
		}
		k.ticks++
		record := k == &cp.layout.call || k == &cp.stamp.call
		others := (k == &cp.sync.call || record) && slices.ContainsFunc(c.replicas, func(o *Copy) bool {
			return o != cp && (o.sync.late() || record && (o.layout.call.late() || o.stamp.call.late()))
		})
		long = long || k.ticks >= LongTicks && !others && !c.excuses(cp, k.ticks, k == &cp.migration.cleanup)
	}
	return long || c.lagsWithLayout(cp)
}

func (k *call) late() bool { return k.running && k.ticks >= LateTicks }

// lagsWithLayout reports whether requests are blocked while a replica is late with a layout record
// that the others have. A write that waits for the record has no I/O that could time out instead.
func (c *Core) lagsWithLayout(cp *Copy) bool {
	k := &cp.layout.call
	has := func(o *Copy) bool { return o.hasLayout(c.layouts.committed) }
	return k.late() && c.count[opBlocked] > 0 && cp.holdsData() && !has(cp) && !c.excuses(cp, k.ticks, false) &&
		c.coveredElsewhere(cp, func(o *Copy) bool { return isComplete(o) && has(o) })
}
