package core

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// markOutCommand returns the command that marks out a replica which blocks requests and whose extent
// groups are all served by others. The replica is unreachable, restarted, full or has lost extents.
// Dirty bits record the writes that it misses until it resyncs.
func (c *Core) leaveCommand() (cmd Leave, ok bool) {
	for _, cp := range c.replicas {
		if !cp.inSync() || isComplete(cp) || cp.state == replicaAdmitted || cp.seal.switching || !c.runs.coveredElsewhere(cp, isComplete) {
			continue
		}
		restarted := cp.state == replicaSealed || cp.state == replicaLive
		if restarted || !cp.leaveRefused && !c.watchdog.spares(c, cp) {
			return Leave{Disk: cp.Disk, Restarted: restarted}, true
		}
	}
	for _, cp := range c.replicas {
		if c.shortage.leavesFull(c, cp) {
			return Leave{Disk: cp.Disk, Full: true}, true
		}
	}
	return Leave{}, false
}

// markOutRejected handles a rejected command if it is a MarkOut. Requests keep waiting for the replica,
// and the MarkOut is sent again at the next retry. Other commands are not delayed.
func (q *commands) leaveRejected(c *Core) bool {
	l, ok := q.pending.cmd.(Leave)
	if ok {
		c.replicaOn(l.Disk).leaveRefused, q.pending = true, nil
	}
	return ok
}

// markedOut applies a committed MarkOut and unblocks the requests that waited for the replica.
func (c *Core) markedOut(cmd Leave) {
	cp := c.replicaOn(cmd.Disk)
	cp.membership.In, cp.reconciled, cp.leaveRefused = false, 0, false
	if cmd.Full {
		if cp.state == replicaLive {
			c.lose(cp, errFull)
		}
		cp.room.ranOut(c.clock.tick)
		c.SpaceChanged()
	}
	c.reportMarkedOut(cp)
	if cp.state == replicaLive { // it has lost extents, which a resync will restore
		c.lose(cp, errLostExtents)
	}
	c.wake(opBlocked)
}

var errLostExtents = fmt.Errorf("%w: the replica has lost extents and needs a resync", block.ErrUnavailable)

func (c *Core) reportMarkedOut(cp *Copy) {
	why := cp.problem
	if why == "" {
		why = "its server or disk restarted"
	}
	c.report(EventMemberLeft, cp.Disk, "the replica on disk %s is marked out until it has resynced: %s", cp.Disk, why)
	c.endOutage(cp)
}
