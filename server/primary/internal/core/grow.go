package core

func (c *Core) startGrow(cp *Copy) {
	if cp.size >= c.wantedSize || cp.grow.running || cp.held {
		return
	}
	cp.grow = call{running: true, life: cp.life}
	cp.asked = c.wantedSize
	cp.busy++
	c.act(GrowCopy{Copy: cp, Size: cp.asked})
}

// Grown answers GrowCopy.
func (c *Core) Grown(cp *Copy, err error) {
	if c.postponeGrowth(cp, err) {
		c.answered(cp, &cp.grow, "grow", nil)
	} else if c.answered(cp, &cp.grow, "grow", err) {
		cp.size = cp.asked
	}
}

// grown reports whether every member has the wanted size, and there is something to confirm.
func (c *Core) grown() bool {
	if c.wantedSize == c.info.Size {
		return false
	}
	for _, cp := range c.copies {
		if cp.obeyed() && (!cp.syncable() || cp.size < c.wantedSize) {
			return false
		}
	}
	return true
}
