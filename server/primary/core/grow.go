package core

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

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

// postponeGrowth reports whether err says that an in-sync replica cannot grow to the wanted size.
// The volume is then served at its present size, and the next map that is read starts another
// attempt.
func (c *Core) postponeGrowth(rep *Replica, err error) bool {
	if !errors.Is(err, block.ErrTooLarge) || !rep.required() || rep.requestedSize <= c.info.Size {
		return false
	}
	// Poll: the disk may be about to delete the extent group that is in the way, and no event says when.
	if rep.record.Moved > 0 {
		c.reads.wanted, c.reads.deferred = true, true
	}
	c.wantedSize = c.info.Size
	// Keep the size of an earlier growth that all replicas have completed.
	if confirm, ok := c.commands.pendingAs[ConfirmSize](); ok {
		c.wantedSize = confirm.Size
	}
	return rep.requestedSize > c.wantedSize
}
