package core

// clearMarks lets copies forget marks once they are synced up to the last
// mutation: that something is unflushed each for itself, that it may differ only
// if all have everything.
func (c *Core) clearMarks() {
	if c.mutating > 0 {
		return
	}
	equal := c.ReplicasEqual()
	for _, cp := range c.copies {
		if cp.counts() && cp.state == copyLive && !cp.quiet.reached(c.sequence) { // mends may have come after the last flush
			c.startSync(cp)
		}
		equal = equal && (!cp.recorded || cp.runs == 0 || cp.isMember() && cp.state == copyLive && cp.quiet.reached(c.sequence))
	}
	for _, cp := range c.copies {
		done := cp.cleared.reached(c.sequence) && (cp.clearedAll || !equal)
		if cp.counts() && cp.state == copyLive && cp.quiet.reached(c.sequence) && !cp.clear.running && !done {
			cp.clear = call{running: true, life: cp.life, upto: c.sequence}
			cp.clearedAll = equal
			cp.busy++
			c.act(ClearMarks{Copy: cp, Upto: c.sequence, Equal: equal})
		}
	}
}

// Cleared answers ClearMarks.
func (c *Core) Cleared(cp *Copy, err error) {
	if c.answered(cp, &cp.clear, "clear marks", err) {
		cp.cleared = progress{cp.clear.upto, true}
	}
}
