package core

import "slices"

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
	lags := func(rep *Replica) bool { return rep.required() && (!rep.syncable() || rep.size < c.wantedSize) }
	return c.wantedSize != c.info.Size && !slices.ContainsFunc(c.replicas, lags)
}
