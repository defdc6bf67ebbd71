package core

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// markOutCommand returns the command that marks out a replica which blocks requests and whose extent
// groups are all served by others. The replica is unreachable, restarted, full or has lost extents.
// Dirty bits record the writes that it misses until it resyncs.
func (c *Core) markOutCommand() (cmd MarkOut, ok bool) {
	for _, rep := range c.replicas {
		if !rep.inSync() || isComplete(rep) || rep.state == replicaAdmitted || rep.seal.switching || !c.groups.coveredElsewhere(rep, isComplete) {
			continue
		}
		restarted := rep.state == replicaSealed || rep.state == replicaLive
		if restarted || !rep.markOutRefused && !c.watchdog.spares(c, rep) {
			return MarkOut{Disk: rep.Disk, Restarted: restarted}, true
		}
	}
	for _, rep := range c.replicas {
		if c.shortage.marksOutFull(c, rep) {
			return MarkOut{Disk: rep.Disk, Full: true}, true
		}
	}
	return MarkOut{}, false
}

// markOutRejected handles a rejected command if it is a MarkOut. Requests keep waiting for the replica,
// and the MarkOut is sent again at the next retry. Other commands are not delayed.
func (q *commands) markOutRejected(c *Core) bool {
	l, ok := q.pending.cmd.(MarkOut)
	if ok {
		c.replicaOn(l.Disk).markOutRefused, q.pending = true, nil
	}
	return ok
}

// markedOut applies a committed MarkOut and unblocks the requests that waited for the replica.
func (c *Core) markedOut(cmd MarkOut) {
	rep := c.replicaOn(cmd.Disk)
	rep.record.In, rep.reconciled, rep.markOutRefused = false, 0, false
	if cmd.Full {
		if rep.state == replicaLive {
			c.lose(rep, errFull)
		}
		rep.room.ranOut(c.clock.tick)
		c.SpaceChanged()
	}
	c.reportMarkedOut(rep)
	if rep.state == replicaLive { // it has lost extents, which a resync will restore
		c.lose(rep, errLostExtents)
	}
	c.wake(opBlocked)
}

var errLostExtents = fmt.Errorf("%w: the replica has lost extents and needs a resync", block.ErrUnavailable)

func (c *Core) reportMarkedOut(rep *Replica) {
	why := cmp.Or(rep.problem, "its server or disk restarted")
	c.report(EventMemberLeft, rep.Disk, "the replica on disk %s is marked out until it has resynced: %s", rep.Disk, why)
	c.endOutage(rep)
}

// blockedTicks is how long requests wait for a replica before the history calls the volume blocked:
// 2 s. Marking a replica out, or sealing it again, usually takes milliseconds.
const blockedTicks = 10

// outage is a period in which a replica holds data and is in sync, but is not in service.
type outage struct {
	ticks     int
	logged    bool // EventReplicaUnreachable was sent
	announced bool // VolumeBlocked was sent
}

// reportUnreachable logs the first failure of an outage.
func (c *Core) reportUnreachable(rep *Replica) {
	if rep.outage.logged || rep.seal.switching || !rep.holdsData() {
		return
	}
	rep.outage.logged = true
	c.report(EventReplicaUnreachable, rep.Disk, "the replica on disk %s is out of service: %s", rep.Disk, rep.problem)
}

// countOutages advances each outage by one tick, and announces those that last.
func (c *Core) countOutages() {
	for _, rep := range c.replicas {
		o := &rep.outage
		if !o.logged || !rep.holdsData() { // its extent groups may have moved away
			c.endOutage(rep)
		} else if o.ticks++; o.ticks >= blockedTicks && !o.announced && rep.problem != "" {
			o.announced = true
			c.report("VolumeBlocked", rep.Disk, "requests to %s are waiting for disk %s: %s",
				text.Count(rep.groups, "extent group"), rep.Disk, rep.problem)
		}
	}
}

// endOutage notes that requests no longer wait for a replica.
func (c *Core) endOutage(rep *Replica) {
	switch {
	case !rep.outage.announced:
	case rep.state == replicaLive:
		c.report("VolumeResumed", rep.Disk, "disk %s is back in service", rep.Disk)
	default:
		c.report("VolumeResumed", rep.Disk, "requests no longer wait for disk %s", rep.Disk)
	}
	rep.outage = outage{}
}

// A replica is stranded when it can neither serve nor be marked out, because one of its extent groups
// has no other in-sync replica in service. Writes to all of its groups wait for it. Reads continue
// wherever another replica is left. See "Stranded replicas" in server/primary/REPLICAS.md.

// strandedTicks is how long reads wait for such a replica, which may only be restarting: 2 s.
const strandedTicks = 10

func (rep *Replica) stranded() bool { return rep.strandedFor >= strandedTicks && !isComplete(rep) }

func (set *replicaSet) hasStranded() bool {
	return slices.ContainsFunc(set.replicas, (*Replica).stranded)
}

// missingButNeeded reports whether a replica can neither serve nor be marked out.
func (c *Core) missingButNeeded(rep *Replica) bool {
	return rep.inSync() && !isComplete(rep) && !c.groups.coveredElsewhere(rep, isComplete)
}

// countStranded advances each replica's count by one tick.
func (c *Core) countStranded() {
	for _, rep := range c.replicas {
		if !c.missingButNeeded(rep) {
			rep.strandedFor = 0
		} else if rep.strandedFor++; rep.strandedFor == strandedTicks {
			c.wake(opBlocked)
		}
	}
}

// releaseStranded ends the stranding of replicas that serve again or can now be marked out. It
// cannot wait for the next tick, because reads would bypass them until then.
func (c *Core) releaseStranded() {
	for _, rep := range c.replicas {
		if rep.strandedFor > 0 && !c.missingButNeeded(rep) {
			rep.strandedFor = 0
		}
	}
}

// skips reports whether a repair proceeds without a replica. A repair that answers a request never
// does. The check before a deletion does not wait for the leaving replica, which may be dead.
func (op *Op) skips(rep *Replica) bool {
	return op.Req == nil && (rep.stranded() || op.repair.kind.verifies() && rep == op.repair.leaving && !isComplete(rep))
}
