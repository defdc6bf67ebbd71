package core

func (c *Core) startGrow(cp *Copy) {
	if cp.size >= c.wantedSize || cp.grow.running || cp.deferred {
		return
	}
	cp.grow = call{running: true, life: cp.life}
	cp.requestedSize = c.wantedSize
	cp.busy++
	c.act(GrowCopy{Copy: cp, Size: cp.requestedSize})
}

// Grown takes the result of GrowCopy.
func (c *Core) Grown(cp *Copy, err error) {
	if c.postponeGrowth(cp, err) {
		c.answered(cp, &cp.grow, "grow", nil)
	} else if c.answered(cp, &cp.grow, "grow", err) {
		cp.size = cp.requestedSize
	}
}

// grown reports whether a growth is pending and every required replica has the new size.
func (c *Core) grown() bool {
	if c.wantedSize == c.info.Size {
		return false
	}
	for _, cp := range c.replicas {
		if cp.required() && (!cp.syncable() || cp.size < c.wantedSize) {
			return false
		}
	}
	return true
}
