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

// expiry lets the dirty bits of a volume expire while it is being written, in rounds. See "Clearing
// dirty bits" in server/primary/REPLICAS.md.
type expiry struct {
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

// startExpiry starts a round if one is due. Call it at a Tick that has seen new mutations, before
// updating tickSeq. A short burst of writes needs no round, because an idle volume is cleared.
func (c *Core) startExpiry() {
	e, now := &c.expiry, c.clock.tick
	switch {
	case e.phase != expiryIdle:
	case c.tickSeq == 0 || !slices.ContainsFunc(c.replicas, func(cp *Copy) bool { return cp.holdsData() && !cp.clearedUpTo(c.tickSeq) }):
		e.notBefore = now + expiryPause
	case now >= e.notBefore:
		e.phase, e.upto = expiryDraining, c.sequence
	}
}

// advanceExpiry advances the current round, at a Tick.
func (c *Core) advanceExpiry() {
	e := &c.expiry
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
		c.writes.age()
	}
	switch {
	case !c.syncForExpiry():
		e.phase = expirySyncing
	case e.phase == expirySyncing:
		e.phase, e.stamp = expiryStamping, c.stamps.covering()
	}
	if e.phase == expiryStamping && c.witnessed(e.stamp) {
		c.expire()
	}
}

// syncForExpiry starts the syncs that the round lacks, and reports whether it has them all.
func (c *Core) syncForExpiry() bool {
	synced := true
	for _, cp := range c.replicas {
		if cp.holdsData() && cp.sync.secured != c.expiry.number {
			if synced = false; c.clock.tick >= c.stamps.nextAt-syncBeforeStamp {
				c.startSync(cp)
			}
		}
	}
	return synced
}

// expire ends a round.
func (c *Core) expire() {
	e := &c.expiry
	c.writes.older = writeSet{}
	for _, cp := range c.replicas {
		if cp.holdsData() && !cp.clear.running {
			c.startClear(ClearMarks{Copy: cp, Upto: e.upto, Equal: true, Expire: true})
		}
	}
	e.phase, e.notBefore = expiryIdle, c.clock.tick+expiryPause
}
