package core

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// What the primary does about a replica whose disk has, or may have, older content than it had.

// rolledBack reports whether a sealed replica's disk was restored from an older image of itself: it
// does not know the generation in which it was admitted, or lacks a stamp that it has stored.
func (rep *Replica) rolledBack() bool { return rep.seal.Generation < rep.record.Admitted }

var errRolledBack = fmt.Errorf("%w: the disk was rolled back to an older state", block.ErrPrecondition)

// rejectRolledBack keeps a rolled-back replica out of service when no other replica can resync it.
func (c *Core) rejectRolledBack(rep *Replica) {
	rep.state, rep.stamp.rejected = replicaUnreachable, true
	c.closeLink(rep.Handle)
	c.unreachable(rep, errRolledBack)
}

// diagnoseRollback describes a rejected replica for the status.
func diagnoseRollback(rep *Replica) (problem, remedy string) {
	return fmt.Sprintf("Disk %s was rolled back to an older state, and no other replica has its newer data: requests to its %s are blocked.",
			rep.Disk, text.Count(rep.groups, "extent group")),
		"Bring back the disk's newer state or another in-sync replica. To accept the older data instead, run `gabion volume declare-lost`."
}

// outranked reports whether a sealed replica could have been rolled back by too little for a stamp to
// show it, while others that share all its extent groups are more likely to be current. It then resyncs
// from them, by their dirty bits. A reconciliation could choose it as the source.
func (t *takeover) outranked(c *Core, rep *Replica) bool {
	if rep.state != replicaSealed || rep.groups == 0 || rep.continuous() {
		return false
	}
	return c.groups.coveredElsewhere(rep, func(o *Replica) bool {
		if t.upToDate(c, o) {
			return o.outranks(rep)
		}
		// Neither is intact, but both have all flushed writes unless one was rolled back.
		return !t.intact(c, rep) && o.state == replicaSealed && !o.rolledBack() && len(o.seal.Lost) == 0 && o.seal.Stamp > rep.seal.Stamp
	})
}

// predatesWrites reports whether another replica shows writes under a stamp that a sealed one lacks.
// A disk that was reverted to an idle moment has no unflushed bits, and must not pass for intact.
func (t *takeover) predatesWrites(c *Core, rep *Replica) bool {
	return slices.ContainsFunc(c.replicas, func(o *Replica) bool {
		return o.state == replicaSealed && o.inSync() && !o.rolledBack() && o.seal.Unflushed && o.seal.Stamp > rep.seal.Stamp && c.groups.share(rep, o)
	})
}

// outranks compares an up-to-date replica with one that has restarted. The order is strict, so the
// best replica of each extent group stays in. Unflushed bits are the trace of recent writes.
func (rep *Replica) outranks(restarted *Replica) bool {
	switch a, b := &rep.seal.Sealed, &restarted.seal.Sealed; {
	case rep.state != replicaSealed, rep.continuous() && a.Unflushed:
		return true
	case a.Stamp != b.Stamp:
		return a.Stamp > b.Stamp
	default:
		return a.Unflushed && !b.Unflushed
	}
}

// continuous reports whether one process has had a sealed replica's disk open since its admission.
func (rep *Replica) continuous() bool { return rep.seal.Incarnation == rep.record.Incarnation }

// movedOff returns Seal.Moved. The metadata has forgotten a former replica, but a rollback can bring
// its extent groups back. Sealed refuses those that are not allocated elsewhere.
func (c *Core) movedOff(rep *Replica) block.Generation {
	if c.takeover.committed && rep.record.Admitted == 0 {
		return max(rep.record.Moved, c.generation-1)
	}
	return rep.record.Moved
}

var errOutdated = fmt.Errorf("%w: the primary's own server was rolled back, so the volume needs a new generation; reconnect", block.ErrUnavailable)

// outdatedBy reports whether a replica of this generation has a stamp that this core has not issued
// yet. The core then runs in a machine that was resumed from a snapshot of its memory.
func (c *Core) outdatedBy(rep *Replica, s block.Sealed) bool {
	return rep.record.Admitted == c.generation && s.Stamp > c.stamps.issued
}
