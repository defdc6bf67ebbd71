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

// ExpireMarks is ClearMarks for a volume that is being written, and whose replicas have all synced
// the writes up to a sequence number. Behind no longer reports their regions. It does no I/O, so a
// crash brings the bits back until a checkpoint has withdrawn them.
func (i *Image) ExpireMarks(upto block.Sequence) {
	x := &i.index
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

// ClearMarks durably clears the given kinds of dirty bits in extents whose newest write is covered
// by a completed Sync and has a sequence ≤ upto. Sequences refer to the sealed generation; those of
// older generations count as lower. Other extents stay dirty.
func (i *Image) ClearMarks(upto block.Sequence, kinds Marks) error {
	return i.operation("clear dirty bits of volume "+i.name, func() error {
		if err := i.clearIdleStaleBits(); err != nil {
			return err
		}
		return i.index.clear(upto, kinds)
	})
}

// clear clears the given kinds of dirty bits in every extent whose last write is synced and has a
// sequence number of at most upto. It keeps the behind bit of a region with a stale bit.
func (x *index) clear(upto block.Sequence, kinds Marks) error {
	var behind, unflushed uint64
	if kinds&Behind != 0 {
		behind = everywhere
	}
	if kinds&Unflushed != 0 {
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
