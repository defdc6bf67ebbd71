package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// syncState is a replica's running or last sync, and the reasons for the next.
type syncState struct {
	call
	waiters  []*Op // for the running sync
	next     []*Op // waiters for the next sync
	forClone int   // syncs that a clone still waits for
	// diskChanged means that the disk's open instance may have ended since the last sync began.
	diskChanged bool
	// lastEarly is the write before the last early sync of this life, or 0. That sync is running or
	// has succeeded.
	lastEarly block.Sequence
	passed    uint64 // the barrier's number when the last completed sync began
	secured   uint64 // likewise, the number of the round of expiry
	// quiet is how far the last quiet sync reached. A sync is quiet if no mutation was running when
	// it began, so it covers all mutations up to then.
	quiet progress
}

// flush starts a FLUSH or blocks it. It covers all writes acknowledged before it arrived, on any
// connection: they are already on the replicas, and the syncs that it relies on start later than
// they completed there.
func (c *Core) flush(op *Op) {
	if c.allocation.addingReplicas() { // a new replica may be committed already, and would need a sync
		c.setState(op, opAllocating)
		return
	}
	missing := func(rep *Replica) bool { return rep.needsFlush() && !rep.syncable() }
	if slices.ContainsFunc(c.replicas, missing) || !c.layouts.coversFlush(c, op) {
		c.setState(op, opBlocked)
		return
	}
	c.setState(op, opSyncing)
	op.pending = 0
	leased := false
	for _, rep := range c.replicas {
		switch {
		case !rep.needsFlush():
		case c.earlySyncCoversFlush(rep):
			rep.joinEarlySync(op)
			leased = true
		default:
			rep.syncFor(op)
		}
	}
	switch {
	case op.pending > 0:
	case leased || c.leases.solePrimary(c, op.arrival):
		c.finish(op, nil)
	default: // there is no replica whose sync would reveal a newer primary
		c.setState(op, opBlocked)
	}
}

// awaitSyncs makes a durable mutation wait for the early or next sync of each replica that it was
// written to.
func (c *Core) awaitSyncs(op *Op) {
	c.setState(op, opSyncing)
	op.pending = 0
	for i := range op.IOs {
		io := &op.IOs[i]
		switch rep, _ := io.owner(); {
		case !rep.required(): // it is synced before it is marked in
		case io.EarlySync:
			rep.joinEarlySync(op)
		default:
			rep.syncFor(op)
		}
	}
	if op.pending == 0 {
		c.synced(op)
	}
}

// syncFor adds an op to the waiters for the replica's next sync.
func (rep *Replica) syncFor(op *Op) {
	if n := len(rep.sync.next); n > 0 && rep.sync.next[n-1] == op {
		return // already added for an earlier stretch
	}
	rep.sync.next = append(rep.sync.next, op)
	op.pending++
}

// synced finishes an op whose syncs have all completed.
func (c *Core) synced(op *Op) {
	op.unsynced = false
	if op.repair != nil {
		c.repaired(op)
	} else {
		c.finish(op, nil)
	}
}

// startSync starts a sync for the ops in sync.next, unless one is already running.
func (c *Core) startSync(rep *Replica) {
	if !rep.sync.running {
		c.beginSync(rep)
		c.act(SyncReplica{Replica: rep})
	}
}

// beginSync records the start of a sync.
func (c *Core) beginSync(rep *Replica) {
	rep.sync.diskChanged = false
	rep.sync.waiters, rep.sync.next = rep.sync.next, rep.sync.waiters[:0]
	rep.sync.call = call{running: true, life: rep.life, upto: c.sequence, covers: c.mutating == 0, barrier: c.barrier.number, expiry: c.expiry.number}
	rep.busy++
}

// Synced takes the result of SyncReplica, or of a sync that the driver chained to a write.
func (c *Core) Synced(rep *Replica, err error) {
	if !c.answered(rep, &rep.sync.call, "sync", err) {
		return
	}
	rep.sync.forClone, rep.sync.passed, rep.sync.secured = max(0, rep.sync.forClone-1), rep.sync.barrier, rep.sync.expiry
	c.stamps.synced = c.stamps.synced || rep.sync.upto > 0 && !rep.sync.quiet.reached(rep.sync.upto)
	if rep.sync.covers {
		rep.sync.quiet = progress{rep.sync.upto, true}
	}
	for i, op := range rep.sync.waiters {
		rep.sync.waiters[i] = nil
		if op.pending--; op.pending == 0 {
			c.synced(op)
		}
	}
	rep.sync.waiters = rep.sync.waiters[:0]
	switch {
	case rep.state == replicaAdmitted:
		c.live(rep)
	case rep.resync != nil:
		c.resyncSynced(rep)
	}
}

// examineSyncing schedules all ops that wait for a replica's syncs to be examined again.
func (c *Core) examineSyncing(rep *Replica) {
	for len(rep.sync.waiters)+len(rep.sync.next) > 0 {
		c.setState(append(rep.sync.waiters, rep.sync.next...)[0], opReady)
	}
}

// unsync removes an op from the sync waiters of all replicas.
func (c *Core) unsync(op *Op) {
	for _, rep := range c.replicas {
		for _, list := range []*[]*Op{&rep.sync.waiters, &rep.sync.next} {
			if i := slices.Index(*list, op); i >= 0 {
				*list = slices.Delete(*list, i, i+1)
			}
		}
	}
}

// FinalSync describes the sync that the driver performs after the core has stopped.
type FinalSync struct {
	Replicas []*Replica     // the replicas to sync
	Upto     block.Sequence // the last mutation
	Complete bool           // every extent group is on one of Replicas
	// Equal means that all replicas are in sync, so all dirty bits may be cleared afterwards.
	Equal bool
	// Stamp, unless it is 0, is for Replicas to store after their sync. Equal then holds only once the
	// metadata has it for all of them.
	Stamp block.Stamp
}

// PlanFinalSync returns the final sync of a stopped core.
func (c *Core) PlanFinalSync() FinalSync {
	s := FinalSync{Upto: c.sequence, Complete: true, Equal: c.ReplicasEqual(), Stamp: c.stamps.final(c)}
	for _, rep := range c.replicas {
		if rep.needsFlush() && rep.syncable() { // includes a replica whose MarkIn may be committed
			s.Replicas = append(s.Replicas, rep)
			s.Equal = s.Equal && rep.state == replicaLive
		} else {
			s.Complete = s.Complete && (!rep.holdsData() || c.groups.coveredElsewhere(rep, isComplete))
			s.Equal = s.Equal && rep.groups == 0
		}
	}
	return s
}

// barrier makes all acknowledged data durable, and keeps it so, without pausing writes. While it is
// raised, every mutation that completes is synced before it is answered. One sync per replica
// covers the mutations that completed earlier.
type barrier struct {
	raised bool
	number uint64 // how often it was raised; each sync records the number at its start
}

// syncsWrites reports whether a mutation that completes now must be synced before it is answered.
func (b *barrier) syncsWrites(c *Core) bool { return c.info.WriteThrough || b.raised }

// hold holds the barrier raised during a change to write-through and during a drop.
func (b *barrier) hold(c *Core) {
	needed := c.info.WantsWriteThrough || c.migration.phase == migrationDropping
	if needed && !b.raised {
		b.number++
	}
	if b.raised = needed; !needed {
		return
	}
	for _, rep := range c.replicas {
		if rep.needsFlush() && rep.syncable() && !b.flushed(rep) {
			c.startSync(rep)
		}
	}
}

// flushed reports whether the barrier guarantees that a replica has all acknowledged data durably.
func (b *barrier) flushed(rep *Replica) bool {
	return b.raised && rep.syncable() && rep.sync.passed == b.number
}

// writeThroughReady reports whether a wanted write-through can be confirmed.
func (b *barrier) writeThroughReady(c *Core) bool {
	return c.info.WantsWriteThrough &&
		!slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.needsFlush() && !b.flushed(rep) })
}

// writeThroughConfirmed applies a committed ConfirmWriteThrough, unless the core has already read a
// later map, in which the policy may have changed again.
func (b *barrier) writeThroughConfirmed(c *Core, k *command) {
	if c.info.Version <= k.version+1 {
		c.info.WriteThrough, c.info.WantsWriteThrough = true, false
	}
}

// An early sync is requested together with a write, and begins on each replica when that replica
// has completed the write. "Early syncs" in the DESIGN.md of server/primary has the rules.

const (
	// maxEarlySyncWrite is the longest write with an early sync, in bytes. A longer one gains
	// little, and would delay the requests that wait for the replica's next sync.
	maxEarlySyncWrite = 1 << 20
	// pairsToPredict is how many times in a row a FLUSH must follow a single write before the next
	// write expects one. It bounds the share of syncs that no client asks for.
	pairsToPredict = 8
)

// flushHistory recognizes a client that flushes after every write, as a database does with its log.
type flushHistory struct {
	mutations int // since the last FLUSH, not counting durable ones; at most 2
	pairs     int // consecutive FLUSHes that followed exactly one; at most pairsToPredict
	postponed *Op // the write in opBlocked that waits for a FLUSH, or nil
}

func (h *flushHistory) note(c *Core, op *Op) {
	switch kind := op.Req.Op; {
	case kind == block.OpFlush && h.mutations == 1:
		h.mutations, h.pairs = 0, min(h.pairs+1, pairsToPredict)
	case kind == block.OpFlush:
		h.mutations = 0
	case !kind.Mutates() || op.durable:
	case h.mutations == 0:
		h.mutations = 1
	default:
		h.mutations, h.pairs = 2, 0
		h.resume(c)
	}
}

func (h *flushHistory) expectsFlush() bool { return h.pairs == pairsToPredict }

// syncsEarly reports whether an op that is about to start gets early syncs.
func (h *flushHistory) syncsEarly(c *Core, op *Op) bool {
	return c.count[opSyncing] == 0 && h.suits(c, op)
}

// suits reports whether an op needs only idle syncs to get early ones. It must be the only mutation:
// the syncs then cover all earlier ones, and no other write could have shared them.
func (h *flushHistory) suits(c *Core, op *Op) bool {
	r := op.Req
	return r.Op == block.OpWrite && (op.durable || h.expectsFlush()) &&
		r.Length <= maxEarlySyncWrite && op.IOs[0].Length == r.Length && c.mutating == 0 && !c.otherMutationReady(op)
}

// postpones reports whether a write waits for a running FLUSH that had no early syncs. If the write
// started now, it would get none either, its own FLUSH would still run when the next write arrives, and
// so on. A write waits only once.
func (h *flushHistory) postpones(c *Core, op *Op) bool {
	if c.count[opSyncing] != 1 || h.postponed != nil || op.durable || op.postponed || !h.suits(c, op) ||
		slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.sync.running && rep.sync.early }) {
		return false
	}
	h.postponed, op.postponed = op, true
	return true
}

// leave follows an op that leaves its state.
func (h *flushHistory) leave(c *Core, op *Op) {
	if op.state == opSyncing {
		h.resume(c)
	} else if op == h.postponed && op.state == opBlocked {
		h.postponed = nil
	}
}

func (h *flushHistory) resume(c *Core) {
	if h.postponed != nil {
		c.setState(h.postponed, opReady)
	}
}

// blocked counts the ops that a fault may have blocked. A postponed write is part of normal service.
func (c *Core) blocked() int {
	if c.flushes.postponed != nil {
		return c.count[opBlocked] - 1
	}
	return c.count[opBlocked]
}

// otherMutationReady reports whether a mutation or a repair is about to start together with op.
func (c *Core) otherMutationReady(op *Op) bool {
	for o := c.lists[opReady].head; o != nil; o = o.next {
		if o != op && (o.repair != nil || o.Req.Op.Mutates()) {
			return true
		}
	}
	return false
}

// startEarlySync makes the replica's next sync follow a write, unless one is running.
func (c *Core) startEarlySync(io *IO) {
	rep := io.Replica
	if rep.state != replicaLive || rep.sync.running {
		return
	}
	c.beginSync(rep)
	rep.sync.covers, rep.sync.early, rep.sync.lastEarly = true, true, io.Sequence
	io.EarlySync = true
}

// continueEarlySync asks for the early sync of a completed IO, unless the driver has chained it.
func (c *Core) continueEarlySync(io *IO) {
	if io.EarlySync && !io.Chained {
		c.act(SyncReplica{Replica: io.Replica})
	}
}

// earlySyncCoversFlush reports whether a FLUSH needs no sync of its own on a replica. The early sync
// may have checked the generation before the FLUSH arrived, so a read lease stands in for that.
func (c *Core) earlySyncCoversFlush(rep *Replica) bool {
	return rep.sync.lastEarly != 0 && rep.sync.lastEarly == c.sequence && c.leases.has(c, rep, c.arrival())
}

// joinEarlySync makes an op wait for the replica's last early sync, if that has not completed.
func (rep *Replica) joinEarlySync(op *Op) {
	if rep.sync.running && rep.sync.early {
		rep.sync.waiters = append(rep.sync.waiters, op)
		op.pending++
	}
}
