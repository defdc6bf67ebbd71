package core

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// How many ticks a copy behind a link may take. Ticks, since a core that is held up
// itself blames nobody; a link that is silent ends by itself.
const (
	LateTicks = 10 // 2 s: a mutation that another copy did in time
	LongTicks = 75 // 15 s: a sync that no other copy is still at, any other call

	excusedTicks   = 5   // 1 s: how long a replica is not late after it was last congested
	congestedTicks = 150 // 30 s: the limit for any operation or call on a congested replica
)

// Congested says, before a Tick, that a replica's disk or server is overloaded but makes progress.
// Marking it out would only add a resync to its load.
func (c *Core) Congested(cp *Copy) { cp.excused = c.ticks + excusedTicks }

// excuses reports whether congestion explains that a replica has not answered for so many ticks.
func (c *Core) excuses(cp *Copy, waited int) bool {
	return c.ticks <= cp.excused && waited < congestedTicks
}

// leaveLate gives up the copies that hold up others. What a near one was asked for
// cannot be taken back: there the whole volume is for another server (Status.Hung).
func (c *Core) leaveLate() {
	var late []*Copy
	c.hung = false
	blame := func(cp *Copy) {
		switch {
		case slices.Contains(late, cp):
		case cp.near:
			c.hung = true
		default:
			late = append(late, cp)
		}
	}
	for op := c.lists[opRunning].head; op != nil; op = op.next {
		if op.ticks++; op.ticks >= LateTicks {
			op.slow(func(cp *Copy) {
				if cp != nil && !c.excuses(cp, op.ticks) {
					blame(cp)
				}
			})
		}
	}
	for _, cp := range c.copies {
		if c.hangs(cp) {
			blame(cp)
		}
		if cp.state == copySealing && !cp.queued && c.ticks-cp.sealedAt >= LongTicks { // the seal of one elsewhere has failed by then
			c.hung = true
		}
	}
	for _, cp := range late {
		if cp.host != nil { // only with its host's link ends what it was asked for
			cp = cp.host
		}
		c.lose(cp, errLate)
	}
}

var errLate = fmt.Errorf("%w: it does not answer what others do", block.ErrUnavailable)

// slow names the copies that an op still waits for though another one has done the same.
func (op *Op) slow(blame func(*Copy)) {
	for i := range op.IOs {
		io := &op.IOs[i]
		if !io.answered && (io.Op == block.OpRead || op.doneAt(io.Offset)) {
			cp, _ := io.bearer()
			blame(cp)
		}
	}
}

// doneAt reports whether a copy has done the stretch at off. Of the others the driver may just set what came of it.
func (op *Op) doneAt(off int64) bool {
	for i := range op.IOs {
		if io := &op.IOs[i]; io.answered && io.Err == nil && io.Offset == off {
			return true
		}
	}
	return false
}

// hangs counts the ticks of a copy's calls, and reports whether one takes too long. A slow sync is no death while others are slow too (H20).
func (c *Core) hangs(cp *Copy) bool {
	long := false
	for _, k := range []*call{&cp.birth, &cp.grow, &cp.clear, &cp.ask, &cp.settle, &cp.sync} {
		if !k.running {
			k.ticks = 0
			continue
		}
		k.ticks++
		others := k == &cp.sync && slices.ContainsFunc(c.copies, func(o *Copy) bool { return o != cp && o.sync.running && o.sync.ticks >= LateTicks })
		long = long || k.ticks >= LongTicks && !others && !c.excuses(cp, k.ticks)
	}
	return long
}
