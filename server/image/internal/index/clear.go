package index

import "github.com/gabion-storage/gabion/internal/block"

// lastWrite dates the last of some writes to an extent.
type lastWrite struct {
	seq  block.Sequence // in the sealed generation
	tick uint64         // Index.completed when the last one that needed a sync finished
}

// settled reports whether a finished write is synced and has a sequence number of at most upto.
func (x *Index) settled(w lastWrite, upto block.Sequence) bool {
	return w.seq <= upto && w.tick <= x.synced.Load()
}

// ClearMarks clears the given kinds of dirty bits in every extent whose last write is synced and
// has a sequence number of at most upto. It keeps the behind bit of a region with a stale bit.
func (x *Index) ClearMarks(upto block.Sequence, clearBehind, clearUnflushed bool) error {
	var behind, unflushed uint64
	if clearBehind {
		behind = Everywhere
	}
	if clearUnflushed {
		unflushed = Everywhere
	}
	defer x.evict()
	return x.unmark(func(r *record) bool {
		if r.busy > 0 || r.queued || !x.settled(r.newest, upto) {
			return false
		}
		before := r.Slot
		r.withdraw(Everywhere)
		if r.Behind &^= behind &^ r.Stale; r.Behind == 0 {
			r.Flags &^= Suspect
		}
		r.Unflushed &^= unflushed
		return r.Slot != before
	})
}

// unmark lets change clear dirty bits in each record, and stores those for which it returns true.
func (x *Index) unmark(change func(*record) bool) error {
	x.turn.Lock()
	defer x.turn.Unlock()

	var batch []*record
	var slots []Slot
	x.each(func(r *record) {
		if change(r) { // from here a new writer must set the bits again, and therefore waits for x.turn
			s := r.Slot
			s.toPageA()
			batch, slots = append(batch, r), append(slots, s)
		}
	})

	var err error
	if len(batch) > 0 {
		err = x.writeSlots(slots)
	}

	x.mu.Lock()
	for i, r := range batch {
		if err == nil {
			r.Counter = slots[i].Counter
		}
	}
	x.mu.Unlock()
	return err
}

// evict drops the index groups that are clean from memory.
func (x *Index) evict() {
	x.turn.Lock()
	defer x.turn.Unlock()
	x.eachGroup(func(g *group) {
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
func (x *Index) Expire(upto block.Sequence) {
	x.each(func(r *record) {
		if r.busy > 0 || !x.settled(r.older, upto) {
			return
		}
		if x.settled(r.newest, upto) {
			r.recent = 0
		}
		r.spare |= r.Behind &^ r.recent
		r.older, r.recent = r.newest, 0
		r.Flags &^= Suspect // equal replicas are reconciled
	})
}

// WithdrawSpare durably clears all spare bits, which the next open could not tell from the others.
func (x *Index) WithdrawSpare() error {
	return x.unmark(func(r *record) bool { return r.withdraw(Everywhere) })
}

// WithdrawUnkept durably clears the spare bits that the recovery budget does not keep.
func (x *Index) WithdrawUnkept() error {
	defer x.evict()
	return x.unmark(func(r *record) bool { return r.withdraw(^r.activity.kept) })
}

// Writes returns a number that grows with every finished write that needs a sync.
func (x *Index) Writes() uint64 { return x.completed.Load() }

// NoteWrite makes the next sync cover a change of the data for which no access has finished.
func (x *Index) NoteWrite() { x.completed.Add(1) }

// Unsynced reports whether a write has finished that no sync covers.
func (x *Index) Unsynced() bool { return x.completed.Load() != x.synced.Load() }

// NoteSynced records a successful sync, which covers that many completed writes.
func (x *Index) NoteSynced(covered uint64) { x.synced.Store(covered) }
