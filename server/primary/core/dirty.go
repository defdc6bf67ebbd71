package core

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// quietBeforeClear is the time without writes after which dirty bits are cleared.
const quietBeforeClear = 30 * time.Second

// clearIfQuiet clears dirty bits on replicas that are synced up to the last mutation, once writes have
// paused. Each replica's "unflushed" bits are cleared independently. The "behind" bits are cleared
// only if all replicas are identical, and the metadata has their stamps.
func (e *expiry) clearIfQuiet(c *Core) {
	if c.clock.tick-e.lastWrite < quietBeforeClear || c.mutating > 0 {
		return
	}
	equal := c.ReplicasEqual() && c.allInService() && c.stamps.witnessed(c, c.stamps.covering())
	for _, cp := range c.replicas {
		// Repairs may have followed the last flush.
		if cp.holdsData() && cp.state == replicaLive && !cp.sync.quiet.reached(c.sequence) {
			c.startSync(cp)
			equal = false
		}
	}
	if equal {
		e.writes = writes{}
	}
	for _, cp := range c.replicas {
		done := cp.cleared.reached(c.sequence) && (cp.clearedAll || !equal)
		if cp.holdsData() && cp.state == replicaLive && cp.sync.quiet.reached(c.sequence) && !cp.clear.running && !done {
			cp.clearedAll = equal
			e.startClear(c, ClearMarks{Copy: cp, Upto: c.sequence, Equal: equal})
		}
	}
}

func (e *expiry) startClear(c *Core, a ClearMarks) {
	a.Copy.clear = call{running: true, life: a.Copy.life, upto: a.Upto, covers: !a.Expire}
	a.Copy.busy++
	c.act(a)
}

// Cleared takes the result of ClearMarks.
func (c *Core) Cleared(cp *Copy, err error) {
	if c.answered(cp, &cp.clear, "clear dirty bits", err) && cp.clear.covers {
		cp.cleared = progress{cp.clear.upto, true}
	}
}

// clearedUpTo reports whether the replica has cleared all its dirty bits after the given mutation.
func (cp *Copy) clearedUpTo(s block.Sequence) bool { return cp.clearedAll && cp.cleared.reached(s) }
