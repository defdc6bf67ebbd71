package core

// clearDirtyBits clears dirty bits on replicas that are synced up to the last mutation. Each
// replica's "unflushed" bits are cleared independently. The "behind" bits are cleared only if all
// replicas are identical, and the metadata has their stamps.
func (c *Core) clearDirtyBits() {
	if c.mutating > 0 {
		return
	}
	equal := c.ReplicasEqual() && c.contentWitnessed()
	for _, cp := range c.replicas {
		// Repairs may have followed the last flush.
		if cp.holdsData() && cp.state == replicaLive && !cp.sync.quiet.reached(c.sequence) {
			c.startSync(cp)
		}
		equal = equal && (!cp.recorded || cp.runs == 0 || cp.inSync() && cp.state == replicaLive && cp.sync.quiet.reached(c.sequence))
	}
	for _, cp := range c.replicas {
		done := cp.cleared.reached(c.sequence) && (cp.clearedAll || !equal)
		if cp.holdsData() && cp.state == replicaLive && cp.sync.quiet.reached(c.sequence) && !cp.clear.running && !done {
			cp.clear = call{running: true, life: cp.life, upto: c.sequence}
			cp.clearedAll = equal
			cp.busy++
			c.act(ClearMarks{Copy: cp, Upto: c.sequence, Equal: equal})
		}
	}
}

// Cleared takes the result of ClearMarks.
func (c *Core) Cleared(cp *Copy, err error) {
	if c.answered(cp, &cp.clear, "clear dirty bits", err) {
		cp.cleared = progress{cp.clear.upto, true}
	}
}
