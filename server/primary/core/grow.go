package core

func (c *Core) startGrow(rep *Replica) {
	if rep.size >= c.wantedSize || rep.grow.running || rep.deferred {
		return
	}
	rep.requestedSize = c.wantedSize
	c.startCall(rep, &rep.grow, GrowReplica{Replica: rep, Size: rep.requestedSize})
}

// Grown takes the result of GrowReplica.
func (c *Core) Grown(rep *Replica, err error) {
	if c.postponeGrowth(rep, err) {
		c.answered(rep, &rep.grow, "grow", nil)
	} else if c.answered(rep, &rep.grow, "grow", err) {
		rep.size = rep.requestedSize
	}
}

// grown reports whether a growth is pending and every required replica has the new size.
func (c *Core) grown() bool {
	if c.wantedSize == c.info.Size {
		return false
	}
	for _, rep := range c.replicas {
		if rep.required() && (!rep.syncable() || rep.size < c.wantedSize) {
			return false
		}
	}
	return true
}
