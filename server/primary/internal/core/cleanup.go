package core

import "slices"

// begin notes when a request or a mend begins.
func (c *Core) begin(op *Op) {
	op.epoch = c.epoch
	c.begun[op.epoch%2]++
}

// passed reports whether all has ended that began up to an epoch: until then some of it may read or write where a run
// was that has left the disk since, and would find nothing there.
func (c *Core) passed(epoch uint64) bool {
	if c.epoch == epoch && c.begun[(epoch+1)%2] == 0 { // nothing is left of the one before
		c.epoch++
	}
	return c.epoch > epoch+1 || c.epoch == epoch+1 && c.begun[epoch%2] == 0
}

// settledAtOnce is how many runs one call is about: to remove them takes time, and who takes too long counts as gone.
const settledAtOnce = 4

// startSettle tells a copy which of the runs that were on the move are its own.
func (c *Core) startSettle(cp *Copy) {
	if len(cp.unsettled) == 0 || cp.settle.running || cp.held || c.isMoving(cp) || !c.passed(cp.since) {
		return
	}
	a := SettleRuns{Copy: cp}
	slices.Sort(cp.unsettled)
	all := slices.Compact(cp.unsettled)
	n := min(len(all), settledAtOnce)
	for _, r := range all[:n] {
		if set := c.runs.at(r); set >= firstSet && slices.Contains(c.runs.set(set).copies, cp) {
			a.Here = append(a.Here, r)
		} else {
			a.Gone = append(a.Gone, r)
		}
	}
	cp.unsettled = slices.Clone(all[n:])
	cp.settle = call{running: true, life: cp.life}
	cp.busy++
	c.act(a)
}

// Settled answers SettleRuns.
func (c *Core) Settled(a SettleRuns, err error) {
	if cp := a.Copy; !c.answered(cp, &cp.settle, "settle", err) && cp.held { // for want of space, which passes
		cp.unsettled = append(cp.unsettled, append(a.Here, a.Gone...)...)
	}
}

// forgot reports whether the metadata service waits to hear that a member has nothing left of what was moved away.
func (cp *Copy) forgot() bool {
	return cp.isMember() && cp.membership.Moved > 0 && (cp.runs == 0 || !cp.leaving)
}

// settled reports whether a copy holds nothing of runs that were moved away from it.
func (cp *Copy) settled() bool { return len(cp.unsettled) == 0 && !cp.settle.running }
