package core

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// This file dates the replicas' content with stamps, has the metadata service witness them, and
// draws the conclusions. See server/primary/STAMPS.md.

// StampEvery is the interval between the stamps of a volume that is being written.
const StampEvery = 5 * time.Second

// StoreStamp calls Handle.StoreStamp. The result goes to StampStored.
type StoreStamp struct {
	Replica *Replica
	Stamp   block.Stamp
}

// ReportStamps is one volume's part of Metadata.ReportStamps. The result goes to
// StampsReported.
type ReportStamps struct {
	Fence    Fence // its version applies only to RolledBack
	Replicas []ReplicaStamp
}

// ReplicaStamp says that a replica has durably stored a stamp.
type ReplicaStamp struct {
	Disk  block.DiskID
	Stamp block.Stamp
	// RolledBack means that the replica is marked in but has older content, and that no other replica
	// can resync it.
	RolledBack bool
}

func (StoreStamp) action()   {}
func (ReportStamps) action() {}

// stamps is the volume's clock for its replicas' content. A stamp only rises, and the metadata
// witnesses only stamps that a replica has stored.
type stamps struct {
	issued    block.Stamp   // at least the stamp of every replica that was sealed
	content   block.Stamp   // the first one after the last mutation and its sync, unless one is due
	written   bool          // a mutation has ended since the last stamp was issued
	synced    bool          // a sync has made more data durable since then
	nextAt    time.Duration // earliest time of the next periodic stamp
	reporting bool          // a ReportStamps is in flight
}

// keptStamp is the state of one replica's stamp.
type keptStamp struct {
	call      call
	stored    block.Stamp   // the highest that it has confirmed, to this primary or an earlier one
	witnessed block.Stamp   // the highest that the metadata has; at most stored
	needed    block.Stamp   // no MarkIn or MoveExtentGroup for it is sent until it has stored this one
	rejected  bool          // its last seal has shown a rollback that no other replica can repair
	flaggedAt block.Version // at which the metadata service was last told so
}

// due reports whether the content has changed since the last stamp.
func (s *stamps) due() bool { return s.written || s.synced }

func (s *stamps) issue() block.Stamp {
	if s.issued++; s.due() {
		s.content = s.issued
	}
	s.written, s.synced = false, false
	return s.issued
}

// confirm records that a replica has a stamp.
func (s *stamps) confirm(rep *Replica, stamp block.Stamp) {
	rep.stamp.stored, s.issued = max(rep.stamp.stored, stamp), max(s.issued, stamp)
}

// tick issues a stamp if the content has changed, and passes stamps on. The first one after
// a pause is not delayed. No request waits for any of this.
func (s *stamps) tick(c *Core) {
	if !c.takeover.committed {
		return
	}
	if s.due() && c.clock.tick >= s.nextAt {
		s.issue()
		s.nextAt = c.clock.tick + StampEvery
	}
	s.send(c)
	if s.reporting {
		return
	}
	report := ReportStamps{Fence: Fence{Volume: c.info.ID, Generation: c.generation, Version: c.info.Version}}
	for _, rep := range c.replicas {
		k := &rep.stamp
		rolledBack := k.rejected && rep.inSync() && k.flaggedAt != c.info.Version
		if rep.recorded && k.stored > k.witnessed || rolledBack {
			report.Replicas = append(report.Replicas, ReplicaStamp{Disk: rep.Disk, Stamp: k.stored, RolledBack: rolledBack})
		}
	}
	if len(report.Replicas) > 0 {
		s.reporting = true
		c.act(report)
	}
}

// send sends the newest stamp to the live replicas, and to others for which a command waits.
func (s *stamps) send(c *Core) {
	for _, rep := range c.replicas {
		k := &rep.stamp
		lacks := !rep.stamped() && rep.state >= replicaSealed
		if rep.holdsData() { // a takeover may still compare its stamp with others
			lacks = rep.state == replicaLive && k.stored < s.issued
		}
		if lacks && rep.host == nil && !k.call.running && !rep.deferred {
			c.startCall(rep, &k.call, StoreStamp{Replica: rep, Stamp: s.issued})
		}
	}
}

// need issues the stamp that tells a finished resync, migration or cleanup from a copy of the
// disk that was taken earlier. The command that relies on that work carries it.
func (s *stamps) need(c *Core, rep *Replica) {
	cmp.Or(rep.host, rep).stamp.needed = s.issue()
	s.send(c)
}

// stamped reports whether a replica's disk has stored the stamp that stamps.need issued.
func (rep *Replica) stamped() bool {
	k := &cmp.Or(rep.host, rep).stamp
	return k.stored >= k.needed
}

// StampStored takes the result of StoreStamp.
func (c *Core) StampStored(a StoreStamp, err error) {
	if c.answered(a.Replica, &a.Replica.stamp.call, "store the stamp", err) {
		c.stamps.confirm(a.Replica, a.Stamp)
		c.stamps.send(c)
	}
}

// StampsReported takes the result of ReportStamps. After an error, the next Tick reports again.
func (c *Core) StampsReported(a ReportStamps, err error) {
	if c.stamps.reporting = false; err != nil {
		return
	}
	for _, r := range a.Replicas {
		k := &c.replicaOn(r.Disk).stamp
		if k.witnessed = max(k.witnessed, r.Stamp); r.RolledBack {
			k.flaggedAt = a.Fence.Version
		}
	}
}

// covering returns the first stamp after all mutations and syncs that have ended. It may not be
// issued yet.
func (s *stamps) covering() block.Stamp {
	if s.due() {
		return s.issued + 1
	}
	return s.content
}

// witnessed reports whether the metadata would reveal any rollback to before a stamp. Until then,
// only the "behind" bits show what a rolled-back replica lacks. A replica that is commit pending may
// be marked in with an earlier stamp.
func (s *stamps) witnessed(c *Core, stamp block.Stamp) bool {
	return !slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.commitPending || rep.holdsData() && rep.stamp.witnessed < stamp })
}

// final returns the stamp for the replicas of a stopped core, or 0 if they need none.
func (s *stamps) final(c *Core) block.Stamp {
	unwitnessed := func(rep *Replica) bool { return rep.holdsData() && rep.stamp.witnessed < s.issued }
	if !s.due() && !slices.ContainsFunc(c.replicas, unwitnessed) {
		return 0
	}
	return s.issued + 1
}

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
