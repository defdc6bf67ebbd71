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
	for _, rep := range c.replicas {
		// Repairs may have followed the last flush.
		if rep.holdsData() && rep.state == replicaLive && !rep.sync.quiet.reached(c.sequence) {
			c.startSync(rep)
			equal = false
		}
	}
	if equal {
		e.writes = writes{}
	}
	for _, rep := range c.replicas {
		done := rep.cleared.reached(c.sequence) && (rep.clearedAll || !equal)
		if rep.holdsData() && rep.state == replicaLive && rep.sync.quiet.reached(c.sequence) && !rep.clear.running && !done {
			rep.clearedAll = equal
			e.startClear(c, ClearDirtyBits{Replica: rep, Upto: c.sequence, Equal: equal})
		}
	}
}

func (e *expiry) startClear(c *Core, a ClearDirtyBits) {
	k := &a.Replica.clear
	c.startCall(a.Replica, k, a)
	k.upto, k.covers = a.Upto, !a.Expire
}

// Cleared takes the result of ClearDirtyBits.
func (c *Core) Cleared(rep *Replica, err error) {
	if c.answered(rep, &rep.clear, "clear dirty bits", err) && rep.clear.covers {
		rep.cleared = progress{rep.clear.upto, true}
	}
}

// clearedUpTo reports whether the replica has cleared all its dirty bits after the given mutation.
func (rep *Replica) clearedUpTo(s block.Sequence) bool {
	return rep.clearedAll && rep.cleared.reached(s)
}
