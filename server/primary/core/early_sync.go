package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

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
