package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// takeoverWaitTicks is how long a takeover waits for unreachable replicas that alone may have data
// which the others lost: 5 s.
const takeoverWaitTicks = 25

// intact reports whether a sealed replica has all data that was acknowledged or read.
func (c *Core) intact(cp *Copy) bool {
	return cp.state == replicaSealed && len(cp.seal.Lost) == 0 && !cp.rolledBack() && !c.mayLack(cp)
}

// coveredElsewhere reports whether every run of cp is also on another in-sync replica that
// satisfies ok. It is true for a replica without runs.
func (c *Core) coveredElsewhere(cp *Copy, ok func(*Copy) bool) bool {
	return !c.runs.some(func(replicas []*Copy) bool {
		return slices.Contains(replicas, cp) &&
			!slices.ContainsFunc(replicas, func(o *Copy) bool { return o != cp && o.inSync() && ok(o) })
	})
}

// takeover builds the Takeover command. It marks out replicas that lack data which others have, and
// unreachable ones that are not needed. If a run has no intact replica, it raises the cache epoch;
// the reconciliation may then choose any replica's content.
func (c *Core) takeover() Takeover {
	cmd := Takeover{Members: c.memberList()}
	for _, cp := range c.replicas {
		if cp.state == replicaSealed && cp.inSync() && !cp.rolledBack() && c.mayHaveLost(cp) &&
			!c.coveredElsewhere(cp, c.upToDate) {
			cmd.RaiseCacheEpoch = true
		}
	}
	return cmd
}

// upToDate reports whether a replica has all acknowledged data and is live or about to be.
func (c *Core) upToDate(cp *Copy) bool {
	return (cp.state == replicaLive || cp.state == replicaAdmitted) && len(cp.seal.Lost) == 0 || c.intact(cp)
}

// shouldMarkOut reports whether a takeover marks a replica out: because others have more data or,
// when the volume opens, because only others are reachable.
func (c *Core) shouldMarkOut(cp *Copy) bool {
	switch {
	case c.outranked(cp):
		return true
	case c.intact(cp):
		return false
	case c.opened:
		return cp.state == replicaSealed && c.coveredElsewhere(cp, c.upToDate)
	case c.coveredElsewhere(cp, c.intact):
		return true
	}
	sealed := func(o *Copy) bool { return o.state == replicaSealed && !o.rolledBack() && len(o.seal.Lost) == 0 }
	return !sealed(cp) && c.coveredElsewhere(cp, sealed)
}

// memberList returns all memberships as a takeover would record them now, in order of Disk.
func (c *Core) memberList() []Membership {
	var list []Membership
	for _, cp := range c.replicas {
		if !cp.recorded {
			continue
		}
		m := cp.membership
		switch {
		case !m.In:
		case c.shouldMarkOut(cp):
			m.In = false
		case cp.state == replicaSealed && !cp.rolledBack():
			m = Membership{Disk: cp.Disk, In: true, Incarnation: cp.seal.Incarnation, Admitted: c.generation, Moved: m.Moved}
		}
		list = append(list, m)
	}
	slices.SortFunc(list, func(a, b Membership) int { return a.Disk.Compare(b.Disk.UUID) })
	return list
}

// takeoverDue reports whether sealed replicas wait to be admitted. The first takeover waits until
// the seal of every in-sync replica has succeeded or failed.
func (c *Core) takeoverDue() bool {
	due := !c.opened
	for _, cp := range c.replicas {
		switch {
		case !cp.inSync():
		case cp.state == replicaSealed && !cp.rolledBack():
			if c.mayHaveLost(cp) && c.awaitsUnreachable(cp) {
				return false
			}
			due = true
		case !c.opened && cp.state != replicaSealed && (cp.problem == "" || c.spares(cp)): // it may yet answer
			return false
		}
	}
	return due
}

// awaitsUnreachable reports whether data that cp may have lost could survive only on an unreachable
// replica, and the takeover has not yet waited long enough for it.
func (c *Core) awaitsUnreachable(cp *Copy) bool {
	awaited := func(o *Copy) bool {
		return o.inSync() && o.state <= replicaSealing && c.ticks-max(cp.seal.tick, o.seal.lastLive) < takeoverWaitTicks
	}
	return c.runs.some(func(replicas []*Copy) bool {
		return slices.Contains(replicas, cp) &&
			!slices.ContainsFunc(replicas, func(o *Copy) bool { return o.inSync() && c.upToDate(o) }) &&
			slices.ContainsFunc(replicas, awaited)
	})
}

// takenOver applies a committed Takeover. It admits the replicas that have not restarted since. If
// the cache epoch rose, it first closes the older sessions.
func (c *Core) takenOver(cmd Takeover, epoch block.CacheEpoch) {
	c.opened = true
	if epoch > c.info.CacheEpoch {
		c.info.CacheEpoch = epoch
		c.report("CacheEpochRaised", block.DiskID{}, "acknowledged writes that were never flushed may be lost; existing clients must attach again")
		c.raiseEpoch()
	}
	for _, m := range cmd.Members {
		cp := c.replicaOn(m.Disk)
		left, rolledBack := cp.inSync() && !m.In, cp.rolledBack()
		cp.record(m)
		switch {
		case left:
			c.reportMarkedOut(cp)
		case m.In && cp.state == replicaSealed && cp.continuous() && m.Admitted == c.generation && !rolledBack:
			cp.state, c.reconciliation.due = replicaAdmitted, true
			c.reconcileAgain(cp)
			c.restartResyncs(cp)
		case m.In && cp.state == replicaSealed && cp.rolledBack():
			c.rejectRolledBack(cp)
		}
	}
	c.wake(opBlocked)
}

// reconcileAgain schedules the reconciliation of an admitted replica, and of unreachable replicas
// that share runs with it. They may return with data that it has lost.
func (c *Core) reconcileAgain(cp *Copy) {
	cp.reconciled = 0
	for _, o := range c.replicas {
		if o.inSync() && o.state < replicaAdmitted && c.share(o, cp) {
			o.reconciled = 0
		}
	}
}

// shares reports whether another in-sync replica holds any run of cp.
func (c *Core) shares(cp *Copy) bool {
	return slices.ContainsFunc(c.replicas, func(o *Copy) bool { return o != cp && o.inSync() && c.share(cp, o) })
}

// mayLack reports whether a sealed replica may have lost data: its host or open instance has
// restarted since it was admitted, and it has unflushed or lost extents, or missed recent writes. A
// replica without committed runs has no data to lose.
func (c *Core) mayLack(cp *Copy) bool {
	return cp.runs > 0 && cp.seal.Incarnation.Since(cp.membership.Incarnation) == block.Rebooted &&
		(cp.seal.Unflushed || len(cp.seal.Lost) > 0 || c.predatesWrites(cp))
}

// mayHaveLost reports whether that loss may include data that was acknowledged or read. On a
// write-through volume, clients observe only synced data.
func (c *Core) mayHaveLost(cp *Copy) bool { return !c.info.WriteThrough && c.mayLack(cp) }
