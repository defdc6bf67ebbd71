package core

import (
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// flush starts a FLUSH, or finds it blocked. It covers what was acknowledged
// before it came, on every connection: that is on the copies, and the syncs
// it waits for start only now.
func (c *Core) flush(op *Op) {
	if c.enlarging() { // a disk may have to be synced that is not known to be a member
		c.move(op, opBirth)
		return
	}
	for _, cp := range c.copies {
		if cp.flushed() && !cp.syncable() {
			c.move(op, opBlocked)
			return
		}
	}
	c.move(op, opSyncing)
	op.pending = 0
	for _, cp := range c.copies {
		if cp.flushed() {
			cp.syncFor(op)
		}
	}
	switch {
	case op.pending > 0:
	case c.alone():
		c.finish(op, nil)
	default: // no copy could say that this primary was succeeded
		c.move(op, opBlocked)
	}
}

// awaitSyncs lets a durable mutation wait for the next sync of each copy it went to.
func (c *Core) awaitSyncs(op *Op) {
	c.move(op, opSyncing)
	op.pending = 0
	for i := range op.IOs {
		if cp, _ := op.IOs[i].bearer(); cp.obeyed() { // else what it lacks is compared, and synced, before it counts
			cp.syncFor(op)
		}
	}
}

// syncFor lets an op wait for the copy's next sync, too.
func (cp *Copy) syncFor(op *Op) {
	if n := len(cp.nextSync); n > 0 && cp.nextSync[n-1] == op {
		return // for an earlier stretch
	}
	cp.nextSync = append(cp.nextSync, op)
	op.pending++
}

// synced goes on with an op whose syncs are all done.
func (c *Core) synced(op *Op) {
	op.loose = false
	if op.mend != nil {
		c.mended(op)
	} else {
		c.finish(op, nil)
	}
}

// startSync makes the waiting list the running one, unless a sync runs already.
func (c *Core) startSync(cp *Copy) {
	if cp.sync.running {
		return
	}
	cp.doubted = false
	cp.syncing, cp.nextSync = cp.nextSync, cp.syncing[:0]
	cp.sync = call{running: true, life: cp.life, upto: c.sequence, covers: c.mutating == 0}
	cp.busy++
	c.act(SyncCopy{Copy: cp})
}

// Synced answers SyncCopy.
func (c *Core) Synced(cp *Copy, err error) {
	if !c.answered(cp, &cp.sync, "sync", err) {
		return
	}
	cp.toSync = max(0, cp.toSync-1)
	if cp.sync.covers {
		cp.quiet = progress{cp.sync.upto, true}
	}
	for i, op := range cp.syncing {
		cp.syncing[i] = nil
		if op.pending--; op.pending == 0 {
			c.synced(op)
		}
	}
	cp.syncing = cp.syncing[:0]
	switch {
	case cp.state == copyAdmitted:
		c.live(cp)
	case cp.join != nil:
		c.joinSynced(cp)
	}
}

// examineSyncing has whatever waits for a copy's syncs examined again.
func (c *Core) examineSyncing(cp *Copy) {
	for len(cp.syncing)+len(cp.nextSync) > 0 {
		c.move(append(cp.syncing, cp.nextSync...)[0], opReady)
	}
}

// unsync takes an op out of the lists of all copies.
func (c *Core) unsync(op *Op) {
	for _, cp := range c.copies {
		for _, list := range []*[]*Op{&cp.syncing, &cp.nextSync} {
			if i := slices.Index(*list, op); i >= 0 {
				*list = slices.Delete(*list, i, i+1)
			}
		}
	}
}

// FinalSync describes the sync that the driver performs after the core has stopped.
type FinalSync struct {
	Copies   []*Copy        // the replicas to sync
	Upto     block.Sequence // the last mutation
	Complete bool           // every run is on one of Copies
	Equal    bool           // all replicas are in sync, so all dirty bits may be cleared after the syncs
}

// PlanFinalSync returns the final sync of a stopped core. It is a function because a method would
// expose FinalSync through the public alias of Core.
func PlanFinalSync(c *Core) FinalSync {
	s := FinalSync{Upto: c.sequence, Complete: true, Equal: c.ReplicasEqual()}
	for _, cp := range c.copies {
		if cp.flushed() && cp.syncable() { // includes a replica whose Join may be committed
			s.Copies = append(s.Copies, cp)
			s.Equal = s.Equal && cp.state == copyLive
		} else {
			s.Complete = s.Complete && (!cp.counts() || c.elsewhere(cp, isComplete))
			s.Equal = s.Equal && cp.runs == 0
		}
	}
	return s
}
