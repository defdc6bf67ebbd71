package core

import (
	"cmp"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file dates the replicas' content with stamps, and has the metadata service witness them.
// rollback.go draws the conclusions. See server/primary/STAMPS.md.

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
