package image

import "github.com/gabion-storage/gabion/server/block"

// lastWrite dates the last of some writes to an extent.
type lastWrite struct {
	seq  block.Sequence // in the sealed generation
	tick uint64         // index.completed when it finished
}

// settled reports whether a finished write is synced and has a sequence number of at most upto.
func (x *index) settled(w lastWrite, upto block.Sequence) bool {
	return w.seq <= upto && w.tick <= x.synced.Load()
}

// clear clears the given kinds of dirty bits in every extent whose last write is synced and has a
// sequence number of at most upto. It keeps the behind bit of a region with a stale bit.
func (x *index) clear(upto block.Sequence, clearBehind, clearUnflushed bool) error {
	var behind, unflushed uint64
	if clearBehind {
		behind = everywhere
	}
	if clearUnflushed {
		unflushed = everywhere
	}
	defer x.evict()
	return x.unmark(func(r *record) bool {
		if r.busy > 0 || r.queued || !x.settled(r.newest, upto) {
			return false
		}
		before := r.slot
		r.withdraw(everywhere)
		if r.behind &^= behind &^ r.stale; r.behind == 0 {
			r.flags &^= suspect
		}
		r.unflushed &^= unflushed
		return r.slot != before
	})
}

// unmark lets change clear dirty bits in each record, and stores those for which it returns true.
func (x *index) unmark(change func(*record) bool) error {
	x.turn.Lock()
	defer x.turn.Unlock()

	var batch []*record
	var slots []slot
	x.each(func(r *record) {
		if change(r) { // from here a new writer must set the bits again, and therefore waits for x.turn
			s := r.slot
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
			r.counter = slots[i].counter
		}
	}
	x.mu.Unlock()
	return err
}

// evict drops the index groups that are clean from memory.
func (x *index) evict() {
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

// expire makes the behind bits spare whose writes all replicas have synced, up to a sequence number.
func (x *index) expire(upto block.Sequence) {
	x.each(func(r *record) {
		if r.busy > 0 || !x.settled(r.older, upto) {
			return
		}
		if x.settled(r.newest, upto) {
			r.recent = 0
		}
		r.spare |= r.behind &^ r.recent
		r.older, r.recent = r.newest, 0
		r.flags &^= suspect // equal replicas are reconciled
	})
}

// withdrawSpare durably clears all spare bits, which the next open could not tell from the others.
func (x *index) withdrawSpare() error {
	return x.unmark(func(r *record) bool { return r.withdraw(everywhere) })
}

// withdrawUnkept durably clears the spare bits that the recovery budget does not keep.
func (x *index) withdrawUnkept() error {
	defer x.evict()
	return x.unmark(func(r *record) bool { return r.withdraw(^r.activity.kept) })
}

// writes returns a number that grows with every finished write.
func (x *index) writes() uint64 { return x.completed.Load() }

// noteWrite makes the next sync cover a change of the data for which no access has finished.
func (x *index) noteWrite() { x.completed.Add(1) }

// unsynced reports whether a write has finished that no sync covers.
func (x *index) unsynced() bool { return x.completed.Load() != x.synced.Load() }

// noteSynced records a successful sync, before which writes had returned covered.
func (x *index) noteSynced(covered uint64) { x.synced.Store(covered) }
