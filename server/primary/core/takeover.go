package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// takeoverWaitTicks is how long a takeover waits for unreachable replicas that alone may have data
// which the others lost: 5 s.
const takeoverWaitTicks = 25

// takeover decides which replicas stay in sync after their seals. A replica that may lack acknowledged
// data is marked out, unless no other has that data; the cache epoch then rises.
type takeover struct {
	committed bool // a Takeover was committed in this generation
}

// intact reports whether a sealed replica has all data that was acknowledged or read.
func (t *takeover) intact(c *Core, cp *Copy) bool {
	return cp.state == replicaSealed && len(cp.seal.Lost) == 0 && !cp.rolledBack() && !t.mayLack(c, cp)
}

// command builds the Takeover command. It marks out replicas that lack data which others have, and
// unreachable ones that are not needed. If an extent group has no intact replica, it raises the cache
// epoch; the reconciliation may then choose any replica's content.
func (t *takeover) command(c *Core) Takeover {
	cmd := Takeover{Members: t.memberList(c)}
	for _, cp := range c.replicas {
		if cp.state == replicaSealed && cp.inSync() && !cp.rolledBack() && t.mayHaveLost(c, cp) &&
			!c.runs.coveredElsewhere(cp, func(o *Copy) bool { return t.upToDate(c, o) }) {
			cmd.RaiseCacheEpoch = true
		}
	}
	return cmd
}

// upToDate reports whether a replica has all acknowledged data and is live or about to be.
func (t *takeover) upToDate(c *Core, cp *Copy) bool {
	return (cp.state == replicaLive || cp.state == replicaAdmitted) && len(cp.seal.Lost) == 0 || t.intact(c, cp)
}

// shouldMarkOut reports whether a takeover marks a replica out: because others have more data or,
// when the volume opens, because only others are reachable.
func (t *takeover) shouldMarkOut(c *Core, cp *Copy) bool {
	switch {
	case t.outranked(c, cp):
		return true
	case t.intact(c, cp):
		return false
	case t.committed:
		return cp.state == replicaSealed && c.runs.coveredElsewhere(cp, func(o *Copy) bool { return t.upToDate(c, o) })
	case c.runs.coveredElsewhere(cp, func(o *Copy) bool { return t.intact(c, o) }):
		return true
	}
	sealed := func(o *Copy) bool { return o.state == replicaSealed && !o.rolledBack() && len(o.seal.Lost) == 0 }
	return !sealed(cp) && c.runs.coveredElsewhere(cp, sealed)
}

// replicaList returns all replica records as a takeover would record them now, in order of Disk.
func (t *takeover) memberList(c *Core) []Membership {
	var list []Membership
	for _, cp := range c.replicas {
		if !cp.recorded {
			continue
		}
		m := cp.membership
		switch {
		case !m.In:
		case t.shouldMarkOut(c, cp):
			m.In = false
		case cp.state == replicaSealed && !cp.rolledBack():
			m = Membership{Disk: cp.Disk, In: true, Incarnation: cp.seal.Incarnation, Admitted: c.generation, Moved: m.Moved}
		}
		list = append(list, m)
	}
	slices.SortFunc(list, func(a, b Membership) int { return a.Disk.Compare(b.Disk.UUID) })
	return list
}

// due reports whether sealed replicas wait to be admitted. The first takeover waits until
// the seal of every in-sync replica has succeeded or failed.
func (t *takeover) due(c *Core) bool {
	due := !t.committed
	for _, cp := range c.replicas {
		switch {
		case !cp.inSync():
		case cp.state == replicaSealed && !cp.rolledBack():
			if t.mayHaveLost(c, cp) && t.awaitsUnreachable(c, cp) {
				return false
			}
			due = true
		case !t.committed && cp.state != replicaSealed && (cp.problem == "" || c.watchdog.spares(c, cp)): // it may yet answer
			return false
		}
	}
	return due
}

// awaitsUnreachable reports whether data that rep may have lost could survive only on an unreachable
// replica, and the takeover has not yet waited long enough for it.
func (t *takeover) awaitsUnreachable(c *Core, cp *Copy) bool {
	awaited := func(o *Copy) bool {
		return o.inSync() && o.state <= replicaSealing && c.ticks-max(cp.seal.tick, o.seal.lastLive) < takeoverWaitTicks
	}
	return c.runs.some(func(replicas []*Copy) bool {
		return slices.Contains(replicas, cp) &&
			!slices.ContainsFunc(replicas, func(o *Copy) bool { return o.inSync() && t.upToDate(c, o) }) &&
			slices.ContainsFunc(replicas, awaited)
	})
}

// applied applies a committed Takeover. It admits the replicas that have not restarted since. If
// the cache epoch rose, it first closes the older sessions.
func (t *takeover) applied(c *Core, cmd Takeover, epoch block.CacheEpoch) {
	t.committed = true
	if epoch > c.info.CacheEpoch {
		c.info.CacheEpoch = epoch
		c.report("CacheEpochRaised", block.DiskID{}, "acknowledged writes that were never flushed may be lost; existing clients must attach again")
		c.sessions.raiseEpoch(c)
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
			c.reconciliation.require(c, cp)
			c.restartResyncs(cp)
		case m.In && cp.state == replicaSealed && cp.rolledBack():
			c.rejectRolledBack(cp)
		}
	}
	c.wake(opBlocked)
}

// shares reports whether another in-sync replica holds any extent group of rep.
func (c *Core) shares(cp *Copy) bool {
	return slices.ContainsFunc(c.replicas, func(o *Copy) bool { return o != cp && o.inSync() && c.runs.share(cp, o) })
}

// mayLack reports whether a sealed replica may have lost data: its host or open instance has
// restarted since it was admitted, and it has unflushed or lost extents, or missed recent writes. A
// replica without committed extent groups has no data to lose.
func (t *takeover) mayLack(c *Core, cp *Copy) bool {
	return cp.runs > 0 && cp.seal.Incarnation.Since(cp.membership.Incarnation) == block.Rebooted &&
		(cp.seal.Unflushed || len(cp.seal.Lost) > 0 || t.predatesWrites(c, cp))
}

// mayHaveLost reports whether that loss may include data that was acknowledged or read. On a
// write-through volume, clients observe only synced data.
func (t *takeover) mayHaveLost(c *Core, cp *Copy) bool {
	return !c.info.WriteThrough && t.mayLack(c, cp)
}
