package core

import (
	"cmp"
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

const (
	// wordSize is the bytes that one entry of a writeSet covers. It divides every extent size.
	wordSize = 64 * block.FillBlock
	// A writeSet has an entry for each bytesPerWord of the volume, and room for at least minWords. An
	// entry takes about 30 bytes.
	bytesPerWord, minWords = 2 << 20, 4096
)

// writeSet is the blocks that were written in some period. See "The write set" in
// server/primary/REPLICAS.md.
type writeSet struct {
	words   map[int64]uint64 // by offset / wordSize, with a bit for each block
	unknown bool             // it lacks some writes
}

// writes covers all blocks in which replicas can differ, unless a part is unknown.
type writes struct {
	// older has the writes that ended before a round of expiry found the replicas identical. The end of
	// a round empties it.
	older, newer writeSet
}

func (w *writes) known() bool { return !w.older.unknown && !w.newer.unknown }

// age starts a new period, unless an interrupted round has left its writes.
func (w *writes) age() {
	if w.older.words == nil && !w.older.unknown {
		w.older, w.newer = w.newer, writeSet{}
	}
}

// note records a mutation or repair that has ended, whatever its outcome, in a volume of some size.
// A volume with one replica has no use for the set.
func (w *writes) note(r window, size int64, replicas int) {
	s := &w.newer
	first, last := r.off/wordSize, (r.end-1)/wordSize
	if s.unknown || replicas < 2 || int64(len(s.words)+len(w.older.words))+last-first >= max(minWords, size/bytesPerWord) {
		*s = writeSet{unknown: true}
		return
	}
	if s.words == nil {
		s.words = map[int64]uint64{}
	}
	for n := first; n <= last; n++ {
		from, to := max(r.off-n*wordSize, 0)/block.FillBlock, (min(r.end-n*wordSize, wordSize)-1)/block.FillBlock
		s.words[n] |= ^uint64(0) >> (63 - to + from) << from
	}
}

// writtenRegions lists, in order, the regions with recent writes and those of the given extent groups.
func (w *writes) writtenRegions(g block.Geometry, whole []block.GroupIndex) (list []block.DirtyExtent) {
	regions := map[block.ExtentIndex]uint64{}
	for _, words := range []map[int64]uint64{w.older.words, w.newer.words} {
		for n := range words { // the order does not matter
			x := g.Extent(n * wordSize)
			regions[x] |= g.Regions(x, n*wordSize, wordSize)
		}
	}
	for _, group := range whole {
		for n := range block.ExtentIndex(block.ExtentsPerGroup) {
			regions[group.First()+n] = ^uint64(0)
		}
	}
	for x, some := range regions {
		list = append(list, block.DirtyExtent{Extent: x, Regions: some})
	}
	slices.SortFunc(list, func(a, b block.DirtyExtent) int { return cmp.Compare(a.Extent, b.Extent) })
	return list
}

// writtenBlocks returns the recent writes in a range, with one set for each block.MaxFill bytes from
// off. It returns nil if those may be all blocks.
func (w *writes) writtenBlocks(off, length int64) []block.BlockSet {
	sets, all := make([]block.BlockSet, (length+block.MaxFill-1)/block.MaxFill), true
	var word uint64
	for at := off; at < off+length; at += block.FillBlock {
		if at == off || at%wordSize == 0 {
			word = w.older.words[at/wordSize] | w.newer.words[at/wordSize]
		}
		if word>>(at%wordSize/block.FillBlock)&1 != 0 {
			sets[(at-off)/block.MaxFill].Add((at - off) % block.MaxFill)
		} else {
			all = false
		}
	}
	if all || !w.known() {
		return nil
	}
	return sets
}
