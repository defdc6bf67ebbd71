package core

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// expiryPause is the time between two rounds of expiry. Each may cost a sync, and a failover compares
// the writes of up to two rounds.
const expiryPause = 10 * time.Second

// syncBeforeStamp is how long before the next stamp a round stops waiting for a client's flush.
const syncBeforeStamp = time.Second

// expiry lets the dirty bits of a volume expire while it is being written, in rounds. A mutation leaves
// the dirty bits and the write set only when every replica has synced it, and the metadata has a later
// stamp of each. See "Clearing dirty bits" in server/primary/REPLICAS.md.
type expiry struct {
	writes    writes
	tickSeq   block.Sequence // the last mutation at the previous Tick
	lastWrite time.Duration  // the Tick that last saw a new mutation

	phase     expiryPhase
	notBefore time.Duration  // earliest start of the next round
	upto      block.Sequence // the last mutation that the round covers
	stamp     block.Stamp    // the first one after its syncs
	number    uint64         // of rounds that have drained; each sync records it at its start
}

type expiryPhase uint8

const (
	expiryIdle     expiryPhase = iota
	expiryDraining             // mutations up to upto, or their repairs, are unfinished
	expirySyncing              // some replica has yet to sync them
	expiryStamping             // the metadata has yet to witness that
)

func (e *expiry) tick(c *Core) {
	if e.tickSeq != c.sequence {
		e.start(c)
		e.tickSeq, e.lastWrite = c.sequence, c.clock.tick
	}
	e.advance(c)
}

// start starts a round if one is due. A short burst of writes needs no round, because an idle
// volume is cleared.
func (e *expiry) start(c *Core) {
	now := c.clock.tick
	switch {
	case e.phase != expiryIdle:
	case e.tickSeq == 0 || !slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.holdsData() && !rep.clearedUpTo(e.tickSeq) }):
		e.notBefore = now + expiryPause
	case now >= e.notBefore:
		e.phase, e.upto = expiryDraining, c.sequence
	}
}

// advance advances the current round, at a Tick.
func (e *expiry) advance(c *Core) {
	if e.phase == expiryIdle || !c.allInService() {
		e.phase = expiryIdle
		return
	}
	if e.phase == expiryDraining {
		if c.mutatingUpTo(e.upto) || !c.identical() {
			return
		}
		e.phase = expirySyncing
		e.number++
		e.writes.age()
	}
	switch {
	case !e.sync(c):
		e.phase = expirySyncing
	case e.phase == expirySyncing:
		e.phase, e.stamp = expiryStamping, c.stamps.covering()
	}
	if e.phase == expiryStamping && c.stamps.witnessed(c, e.stamp) {
		e.expire(c)
	}
}

// sync starts the syncs that the round lacks, and reports whether it has them all.
func (e *expiry) sync(c *Core) bool {
	synced := true
	for _, rep := range c.replicas {
		if rep.holdsData() && rep.sync.secured != e.number {
			if synced = false; c.clock.tick >= c.stamps.nextAt-syncBeforeStamp {
				c.startSync(rep)
			}
		}
	}
	return synced
}

// expire ends a round.
func (e *expiry) expire(c *Core) {
	e.writes.older = writeSet{}
	for _, rep := range c.replicas {
		if rep.holdsData() && !rep.clear.running {
			e.startClear(c, ClearDirtyBits{Replica: rep, Upto: e.upto, Equal: true, Expire: true})
		}
	}
	e.phase, e.notBefore = expiryIdle, c.clock.tick+expiryPause
}

// quietBeforeClear is the time without writes after which dirty bits are cleared.
const quietBeforeClear = 30 * time.Second

// clearIfQuiet clears dirty bits on replicas that are synced up to the last mutation, once writes have
// paused. Each replica's "unflushed" bits are cleared independently. The "behind" bits are cleared
// only if all replicas are identical, and the metadata has their stamps.
func (e *expiry) clearIfQuiet(c *Core) {
	if c.clock.tick-e.lastWrite < quietBeforeClear || c.mutating > 0 {
		return
	}
	equal := c.ReplicasEqual() && c.allInService() && c.stamps.witnessed(c, c.stamps.covering())
	for _, rep := range c.replicas {
		// Repairs may have followed the last flush.
		if rep.holdsData() && rep.state == replicaLive && !rep.sync.quiet.reached(c.sequence) {
			c.startSync(rep)
			equal = false
		}
	}
	if equal {
		e.writes = writes{}
	}
	for _, rep := range c.replicas {
		done := rep.cleared.reached(c.sequence) && (rep.clearedAll || !equal)
		if rep.holdsData() && rep.state == replicaLive && rep.sync.quiet.reached(c.sequence) && !rep.clear.running && !done {
			rep.clearedAll = equal
			e.startClear(c, ClearDirtyBits{Replica: rep, Upto: c.sequence, Equal: equal})
		}
	}
}

func (e *expiry) startClear(c *Core, a ClearDirtyBits) {
	k := &a.Replica.clear
	c.startCall(a.Replica, k, a)
	k.upto, k.covers = a.Upto, !a.Expire
}

// Cleared takes the result of ClearDirtyBits.
func (c *Core) Cleared(rep *Replica, err error) {
	if c.answered(rep, &rep.clear, "clear dirty bits", err) && rep.clear.covers {
		rep.cleared = progress{rep.clear.upto, true}
	}
}

// clearedUpTo reports whether the replica has cleared all its dirty bits after the given mutation.
func (rep *Replica) clearedUpTo(s block.Sequence) bool {
	return rep.clearedAll && rep.cleared.reached(s)
}
