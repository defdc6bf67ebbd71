package index

import (
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
)

// ClearDirtyBits clears the unflushed bits in every extent whose last write is synced and has a
// sequence number of at most upto, and the behind bits too if equal is set. It keeps the behind bit of a
// region with a stale bit.
func (d *DirtyBits) ClearDirtyBits(upto block.Sequence, equal bool) error {
	var behind uint64
	if equal {
		behind = Everywhere
	}
	defer d.evict()
	return d.unmark(func(r *record) bool {
		if r.busy > 0 || r.queued || !d.count.settled(r.newest, upto) {
			return false
		}
		before := r.Slot
		r.withdraw(Everywhere)
		if r.Behind &^= behind &^ r.Stale; r.Behind == 0 {
			r.Flags &^= Suspect
		}
		r.Unflushed = 0
		return r.Slot != before
	})
}

// unmark lets change clear dirty bits in each record, and stores those for which it returns true.
// A crash may keep the old bits, which is safe. A later write updates the same slot, so a delayed
// clear cannot hide its bits.
func (d *DirtyBits) unmark(change func(*record) bool) error {
	d.file.turn.Lock()
	defer d.file.turn.Unlock()

	var batch []*record
	var slots []Slot
	d.each(func(r *record) {
		if change(r) { // from here a new writer must set the bits again, and therefore waits for the turn
			s := r.Slot
			s.toPageA()
			batch, slots = append(batch, r), append(slots, s)
		}
	})

	var err error
	if len(batch) > 0 {
		err = d.file.writeSlots(slots)
	}

	d.mu.Lock()
	for i, r := range batch {
		if err == nil {
			r.Counter = slots[i].Counter
		}
	}
	d.mu.Unlock()
	return err
}

// evict drops the index groups that are clean from memory.
func (d *DirtyBits) evict() {
	d.file.turn.Lock()
	defer d.file.turn.Unlock()
	d.eachGroup(func(g *group) {
		for i := range g.live {
			if !g.live[i].clean() {
				return
			}
		}
		g.live, g.budget, g.paid = nil, 0, false
	})
}

// Expire makes the behind bits spare whose writes all replicas have synced, up to a sequence
// number.
func (d *DirtyBits) Expire(upto block.Sequence) {
	d.each(func(r *record) {
		if r.busy > 0 || !d.count.settled(r.older, upto) {
			return
		}
		if d.count.settled(r.newest, upto) {
			r.recent = 0
		}
		r.spare |= r.Behind &^ r.recent
		r.older, r.recent = r.newest, 0
		r.Flags &^= Suspect // equal replicas are reconciled
	})
}

// WithdrawSpare durably clears all spare bits, which the next open could not tell from the others.
func (d *DirtyBits) WithdrawSpare() error {
	return d.unmark(func(r *record) bool { return r.withdraw(Everywhere) })
}

// WithdrawUnkept durably clears the spare bits that the recovery budget does not keep.
func (d *DirtyBits) WithdrawUnkept() error {
	defer d.evict()
	return d.unmark(func(r *record) bool { return r.withdraw(^r.activity.kept) })
}

// WriteCount counts the finished writes to an image that need a sync, and those that a sync has
// covered. It needs no lock.
type WriteCount struct {
	completed atomic.Uint64 // from 1: the open counts as a write
	synced    atomic.Uint64 // the value of completed that the last good sync covered
}

// lastWrite dates the last of some writes to an extent.
type lastWrite struct {
	seq  block.Sequence // in the sealed generation
	tick uint64         // WriteCount.completed when the last one that needed a sync finished
}

// settled reports whether a finished write is synced and has a sequence number of at most upto.
func (n *WriteCount) settled(w lastWrite, upto block.Sequence) bool {
	return w.seq <= upto && w.tick <= n.synced.Load()
}

// Total returns a number that grows with every finished write that needs a sync.
func (n *WriteCount) Total() uint64 { return n.completed.Load() }

// NoteWrite makes the next sync cover a change of the data for which no access has finished.
func (n *WriteCount) NoteWrite() { n.completed.Add(1) }

// Unsynced reports whether a write has finished that no sync covers.
func (n *WriteCount) Unsynced() bool { return n.completed.Load() != n.synced.Load() }

// NoteSynced records a successful sync, which covers that many completed writes.
func (n *WriteCount) NoteSynced(covered uint64) { n.synced.Store(covered) }
