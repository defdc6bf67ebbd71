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
func (t *takeover) intact(c *Core, rep *Replica) bool {
	return rep.state == replicaSealed && len(rep.seal.Lost) == 0 && !rep.rolledBack() && !t.mayLack(c, rep)
}

// command builds the Takeover command. It marks out replicas that lack data which others have, and
// unreachable ones that are not needed. If an extent group has no intact replica, it raises the cache
// epoch; the reconciliation may then choose any replica's content.
func (t *takeover) command(c *Core) Takeover {
	losesData := func(rep *Replica) bool {
		return rep.state == replicaSealed && rep.inSync() && !rep.rolledBack() && t.mayHaveLost(c, rep) &&
			!c.groups.coveredElsewhere(rep, func(o *Replica) bool { return t.upToDate(c, o) })
	}
	return Takeover{Replicas: t.replicaList(c), RaiseCacheEpoch: slices.ContainsFunc(c.replicas, losesData)}
}

// upToDate reports whether a replica has all acknowledged data and is live or about to be.
func (t *takeover) upToDate(c *Core, rep *Replica) bool {
	return (rep.state == replicaLive || rep.state == replicaAdmitted) && len(rep.seal.Lost) == 0 || t.intact(c, rep)
}

// shouldMarkOut reports whether a takeover marks a replica out: because others have more data or,
// when the volume opens, because only others are reachable.
func (t *takeover) shouldMarkOut(c *Core, rep *Replica) bool {
	switch {
	case t.outranked(c, rep):
		return true
	case t.intact(c, rep):
		return false
	case t.committed:
		return rep.state == replicaSealed && c.groups.coveredElsewhere(rep, func(o *Replica) bool { return t.upToDate(c, o) })
	case c.groups.coveredElsewhere(rep, func(o *Replica) bool { return t.intact(c, o) }):
		return true
	}
	sealed := func(o *Replica) bool { return o.state == replicaSealed && !o.rolledBack() && len(o.seal.Lost) == 0 }
	return !sealed(rep) && c.groups.coveredElsewhere(rep, sealed)
}

// replicaList returns all replica records as a takeover would record them now, in order of Disk.
func (t *takeover) replicaList(c *Core) []ReplicaRecord {
	var list []ReplicaRecord
	for _, rep := range c.replicas {
		if !rep.recorded {
			continue
		}
		m := rep.record
		switch {
		case !m.In:
		case t.shouldMarkOut(c, rep):
			m.In = false
		case rep.state == replicaSealed && !rep.rolledBack():
			m = ReplicaRecord{Disk: rep.Disk, In: true, Incarnation: rep.seal.Incarnation, Admitted: c.generation, Moved: m.Moved}
		}
		list = append(list, m)
	}
	slices.SortFunc(list, func(a, b ReplicaRecord) int { return a.Disk.Compare(b.Disk.UUID) })
	return list
}

// due reports whether sealed replicas wait to be admitted. The first takeover waits until
// the seal of every in-sync replica has succeeded or failed.
func (t *takeover) due(c *Core) bool {
	due := !t.committed
	for _, rep := range c.replicas {
		switch {
		case !rep.inSync():
		case rep.state == replicaSealed && !rep.rolledBack():
			if t.mayHaveLost(c, rep) && t.awaitsUnreachable(c, rep) {
				return false
			}
			due = true
		case !t.committed && rep.state != replicaSealed && (rep.problem == "" || c.watchdog.spares(c, rep)): // it may yet answer
			return false
		}
	}
	return due
}

// awaitsUnreachable reports whether data that rep may have lost could survive only on an unreachable
// replica, and the takeover has not yet waited long enough for it.
func (t *takeover) awaitsUnreachable(c *Core, rep *Replica) bool {
	awaited := func(o *Replica) bool {
		return o.inSync() && o.state <= replicaSealing && c.ticks-max(rep.seal.tick, o.seal.lastLive) < takeoverWaitTicks
	}
	return c.groups.some(func(replicas []*Replica) bool {
		return slices.Contains(replicas, rep) &&
			!slices.ContainsFunc(replicas, func(o *Replica) bool { return o.inSync() && t.upToDate(c, o) }) &&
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
	for _, m := range cmd.Replicas {
		rep := c.replicaOn(m.Disk)
		left, rolledBack := rep.inSync() && !m.In, rep.rolledBack()
		rep.setRecord(m)
		switch {
		case left:
			c.reportMarkedOut(rep)
		case m.In && rep.state == replicaSealed && rep.continuous() && m.Admitted == c.generation && !rolledBack:
			rep.state, c.reconciliation.due = replicaAdmitted, true
			c.reconciliation.require(c, rep)
			c.restartResyncs(rep)
		case m.In && rep.state == replicaSealed && rep.rolledBack():
			c.rejectRolledBack(rep)
		}
	}
	c.wake(opBlocked)
}

// shares reports whether another in-sync replica holds any extent group of rep.
func (c *Core) shares(rep *Replica) bool {
	return slices.ContainsFunc(c.replicas, func(o *Replica) bool { return o != rep && o.inSync() && c.groups.share(rep, o) })
}

// mayLack reports whether a sealed replica may have lost data: its host or open instance has
// restarted since it was admitted, and it has unflushed or lost extents, or missed recent writes. A
// replica without committed extent groups has no data to lose.
func (t *takeover) mayLack(c *Core, rep *Replica) bool {
	return rep.groups > 0 && rep.seal.Incarnation.Since(rep.record.Incarnation) == block.Rebooted &&
		(rep.seal.Unflushed || len(rep.seal.Lost) > 0 || t.predatesWrites(c, rep))
}

// mayHaveLost reports whether that loss may include data that was acknowledged or read. On a
// write-through volume, clients observe only synced data.
func (t *takeover) mayHaveLost(c *Core, rep *Replica) bool {
	return !c.info.WriteThrough && t.mayLack(c, rep)
}
