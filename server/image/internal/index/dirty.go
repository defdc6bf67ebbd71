package index

import (
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
)

// Everywhere is the mask of all regions of an extent.
const Everywhere = ^uint64(0)

// DirtyBits sets, clears and reports the behind and unflushed bits of an index. Its commits also set
// the stale bits. DIRTY.md in package image has the rules.
type DirtyBits struct {
	*table
	file     *file
	coverage *Coverage
	count    *WriteCount

	commits device.Rounds
	// Buffers that keep a commit from allocating. Guarded by the file's turn.
	batch []*record
	slots []Slot

	// Guarded by mu.
	queue     []*record // records with bits to commit
	committed int       // records committed since the last checkpoint
	isolated  int       // isolated writes since then; see spare.go
}

// dirty returns the regions in which a write needs no more dirty bits.
func (s *Slot) dirty() uint64 { return s.Behind & s.Unflushed }

// want requests the dirty and stale bits that a write needs.
func (d *DirtyBits) want(a *Access) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for e := d.Geometry.Extent(a.Off); e <= d.Geometry.Extent(a.Off+a.Length-1); e++ {
		r := d.record(e)
		if r == nil {
			continue // evicted from memory; Begin reports this
		}
		if stale := d.coverage.missingStale(a, r); stale != 0 {
			if r.Stale != 0 { // writes are scattered, or move through the extent
				stale = Everywhere
			}
			r.wantedStale |= stale
			d.enqueue(r, 0)
		}
		// A dirty region that lacks its stale bit needs a commit too, which may as well mark more.
		if need := d.dataRegions(a, e) &^ (r.dirty() &^ d.coverage.missingStale(a, r)); need != 0 {
			d.enqueue(r, d.widen(r, need))
			d.wantBlank(e.GroupOf())
			d.wantAffordable(d.group(e))
		}
	}
}

// wantBacklog requests dirty bits for the regions that a copy will reach after this range, so that
// it waits for one commit per extent: all of a migrating extent, and otherwise those marked behind.
// If it returns true, commit must follow.
func (d *DirtyBits) wantBacklog(off, length int64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	e := d.Geometry.Extent(off)
	r, need := d.record(e), d.Geometry.Regions(e, off, length)
	if r == nil || need&^r.dirty() == 0 {
		return false
	}
	backlog := r.differing()
	if r.Flags&Arriving != 0 {
		backlog = Everywhere
	}
	if need&^backlog != 0 {
		return false
	}
	d.enqueue(r, backlog)
	return true
}

// MarkBacklog commits what wantBacklog requests.
func (d *DirtyBits) MarkBacklog(off, length int64) error {
	if d.wantBacklog(off, length) {
		return d.commit()
	}
	return nil
}

// enqueue adds regions to the next commit. Called with mu held.
func (d *DirtyBits) enqueue(r *record, regions uint64) {
	r.wanted |= regions
	if !r.queued {
		r.queued = true
		d.queue = append(d.queue, r)
	}
}

// commit makes the requested dirty bits durable, in a group commit with other writers.
func (d *DirtyBits) commit() error { return d.commits.Do(d.commitQueue) }

func (d *DirtyBits) commitQueue() error {
	d.file.turn.Lock()
	defer d.file.turn.Unlock()

	batch, slots := d.takeQueue()
	if len(batch) == 0 {
		return nil
	}
	err := d.file.writeSlots(slots)

	d.mu.Lock()
	defer d.mu.Unlock()
	d.committed += len(batch)
	for i, r := range batch {
		if err == nil {
			r.spare |= slots[i].Behind &^ r.Behind
			r.Slot = slots[i]
		}
		// Writers may have requested bits during this commit, often the same ones.
		r.wanted &^= r.dirty()
		r.wantedStale &^= r.Stale
		if r.queued = r.wanted|r.wantedStale != 0; r.queued {
			d.queue = append(d.queue, r)
		}
	}
	clear(batch) // or it would keep evicted records in memory
	return err
}

// takeQueue empties the queue, and returns its records with their next slots. Both slices are valid
// until the next call. Called with turn held.
func (d *DirtyBits) takeQueue() ([]*record, []Slot) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.batch, d.queue = d.queue, d.batch[:0]
	d.batch = slices.DeleteFunc(d.batch, func(r *record) bool {
		if r.Flags&Present != 0 {
			return false
		}
		r.wanted, r.wantedStale, r.queued = 0, 0, false // removed since the request; Begin tells the writer
		return true
	})
	d.slots = d.slots[:0]
	for _, r := range d.batch {
		d.slots = append(d.slots, d.marked(r))
		r.wanted, r.wantedStale = 0, 0
	}
	return d.batch, d.slots
}

// marked returns a record's next slot, with the requested bits. Called with mu held.
func (d *DirtyBits) marked(r *record) Slot {
	s := r.Slot
	s.toPageA()
	if r.wanted != 0 {
		s.Flags |= Written
	}
	s.Behind |= r.wanted
	s.Unflushed |= r.wanted
	legacy, stored := d.coverage.coverageOf(r.Extent)
	if !d.coverage.summing.Load() {
		if !d.coverage.mayHaveSums { // otherwise uncover does it, after a pending clone has its checksums
			d.coverage.setCoverage(r.Extent, true, stored)
		}
		return s
	}
	d.coverage.trace.Publish()
	if s.Stale |= r.wanted | r.wantedStale; !legacy {
		s.Flags |= Summed
	}
	return s
}

// sealed starts a new generation, in which sequence numbers restart at 1.
func (d *DirtyBits) sealed() {
	d.each(func(r *record) { r.newest.seq, r.older.seq = 0, 0 })
}

// Differing returns the regions of an extent that may differ from other replicas, which are all if
// it is not present.
func (d *DirtyBits) Differing(e block.ExtentIndex) uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !d.Present(e) {
		return Everywhere
	}
	if r := d.record(e); r != nil { // records with dirty bits are always in memory
		return r.differing()
	}
	return 0
}

// Unflushed reports whether any region of the extent groups has its unflushed bit set.
func (d *DirtyBits) Unflushed(extentGroups []block.GroupIndex) bool {
	set := setOf(extentGroups)
	return d.some(func(r *record) bool { return r.Unflushed != 0 && set[r.Extent.GroupOf()] })
}

// Behind lists, in order, the present extents with regions that may differ from other replicas.
// Concurrent writes may mark more.
func (d *DirtyBits) Behind() []block.DirtyExtent { return d.dirtyExtents((*record).differing) }

// Suspect reports whether a crash has left checksums uncertain, in regions that are marked behind.
func (d *DirtyBits) Suspect() bool {
	return d.some(func(r *record) bool { return r.Flags&Suspect != 0 })
}

// RecentlyStale lists, in order, the regions whose checksums a crash would make uncertain now. It
// omits those that only the recovery budget keeps marked, which can be the whole volume.
func (d *DirtyBits) RecentlyStale() []block.DirtyExtent {
	return d.dirtyExtents(func(r *record) uint64 {
		if d.group(r.Extent).paid {
			return r.Stale & r.Behind & r.activity.written()
		}
		return r.Stale & r.Behind
	})
}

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
