package image

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// everywhere is the mask of all regions of an extent.
const everywhere = ^uint64(0)

// readiness says whether a write may start.
type readiness uint8

const (
	ready    readiness = iota // it has started: finish must follow
	missing                   // an extent is not present
	captured                  // a capture still needs the old content
	unloaded                  // an index group's records are not in memory
	covered                   // checksums are off, and the write would outdate some
	unmarked                  // a region's dirty bits are not durably set
	unsaved                   // a snapshot may need the old content
	excluded                  // preallocation is writing zeros there
	unsuited                  // only the blocking path can execute it
)

// access is a write as the index sees it.
type access struct {
	off, length int64
	seq         block.Sequence
	amends      bool  // it changes only checksums, so it needs no dirty bits
	period      uint8 // set by begin
	summed      bool  // set by begin: the write must update head.sum

	data []byte       // the new content, if it is known
	only *grid.Ranges // the blocks that change; nil stands for all

	erases   bool        // it is a trim or a zeroing
	released grid.Ranges // the blocks that a trim must free
}

// writeOf returns the access of a write, a trim or a zeroing.
func writeOf(w *block.IO) access {
	return access{off: w.Offset, length: w.Length, seq: w.Sequence, data: w.Data, erases: w.Op != block.OpWrite}
}

// dirty returns the regions in which a write needs no more dirty bits.
func (s *slot) dirty() uint64 { return s.behind & s.unflushed }

// dataRegions returns the regions of e whose data the access changes.
func (x *index) dataRegions(a *access, e block.ExtentIndex) uint64 {
	if a.amends {
		return 0
	}
	return x.geometry.Regions(e, a.off, a.length)
}

// missingStale returns the stale bits that an access needs and a record lacks. Called with mu held.
func (x *index) missingStale(a *access, r *record) uint64 {
	if !x.summing.Load() {
		return 0
	}
	return x.geometry.Regions(r.extent, a.off, a.length) &^ r.stale
}

// begin starts a write if all its regions are durably dirty. Otherwise it has no effect, and
// returns the reason and the affected extent.
func (x *index) begin(a *access) (readiness, block.ExtentIndex) {
	first, last := x.geometry.Extent(a.off), x.geometry.Extent(a.off+a.length-1)
	x.mu.Lock()
	defer x.mu.Unlock()
	for e := first; e <= last; e++ {
		if !x.present(e) {
			return missing, e
		}
		regions, r := x.dataRegions(a, e), x.record(e)
		switch {
		case x.capture.blocks(e, regions):
			return captured, e
		case r == nil:
			return unloaded, e
		case x.format2 && !x.summing.Load() && x.covered(r):
			return covered, e
		case regions&^r.dirty()|x.missingStale(a, r) != 0:
			return unmarked, e
		}
	}
	if x.excludes(a) {
		return excluded, first
	}
	if !x.isSaved(a) {
		return unsaved, first
	}
	for e := first; e <= last; e++ {
		r := x.record(e)
		regions := x.geometry.Regions(e, a.off, a.length)
		if r.touched |= regions; a.amends {
			r.amending++
		} else {
			x.account(r, regions, a.length)
			r.spare, r.recent = r.spare&^regions, r.recent|regions
			r.busy++
			r.newest.seq = max(r.newest.seq, a.seq)
		}
	}
	x.forgetZeroed(a)
	a.period, a.summed = x.period, x.summing.Load()
	x.running[a.period]++
	return ready, 0
}

// finish ends a write that begin started, whether it succeeded or failed.
func (x *index) finish(a *access) {
	first, last := x.geometry.Extent(a.off), x.geometry.Extent(a.off+a.length-1)
	x.mu.Lock()
	defer x.mu.Unlock()
	x.running[a.period]--
	var tick uint64
	if !a.amends {
		tick = x.completed.Add(1)
	}
	for e := first; e <= last; e++ {
		r := x.record(e)
		if a.amends {
			r.amending--
		} else {
			r.busy--
			r.newest.tick = tick
		}
		if r.busy+r.amending == 0 {
			x.idle.Broadcast()
		}
	}
}

// want requests the dirty and stale bits that a write needs.
func (x *index) want(a *access) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for e := x.geometry.Extent(a.off); e <= x.geometry.Extent(a.off+a.length-1); e++ {
		r := x.record(e)
		if r == nil {
			continue // evicted from memory; begin reports this
		}
		if stale := x.missingStale(a, r); stale != 0 {
			if r.stale != 0 { // writes are scattered, or move through the extent
				stale = everywhere
			}
			r.wantedStale |= stale
			x.enqueue(r, 0)
		}
		// A dirty region that lacks its stale bit needs a commit too, which may as well mark more.
		if need := x.dataRegions(a, e) &^ (r.dirty() &^ x.missingStale(a, r)); need != 0 {
			x.enqueue(r, x.widen(r, need))
			x.wantBlank(e.RunOf())
			x.wantAffordable(x.group(e))
		}
	}
}

// wantBacklog requests dirty bits for the regions that a copy will reach after this range, so that
// it waits for one commit per extent: all of a migrating extent, and otherwise those marked behind.
// If it returns true, commit must follow.
func (x *index) wantBacklog(off, length int64) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	e := x.geometry.Extent(off)
	r, need := x.record(e), x.geometry.Regions(e, off, length)
	if r == nil || need&^r.dirty() == 0 {
		return false
	}
	backlog := r.differing()
	if r.flags&arriving != 0 {
		backlog = everywhere
	}
	if need&^backlog != 0 {
		return false
	}
	x.enqueue(r, backlog)
	return true
}

// markBacklog commits what wantBacklog requests.
func (x *index) markBacklog(off, length int64) error {
	if x.wantBacklog(off, length) {
		return x.commit()
	}
	return nil
}

// enqueue adds regions to the next commit. Called with mu held.
func (x *index) enqueue(r *record, regions uint64) {
	r.wanted |= regions
	if !r.queued {
		r.queued = true
		x.queue = append(x.queue, r)
	}
}

// commit makes the requested dirty bits durable, in a group commit with other writers.
func (x *index) commit() error { return x.commits.do(x.commitQueue) }

func (x *index) commitQueue() error {
	x.turn.Lock()
	defer x.turn.Unlock()

	batch, slots := x.takeQueue()
	if len(batch) == 0 {
		return nil
	}
	err := x.writeSlots(slots)

	x.mu.Lock()
	defer x.mu.Unlock()
	x.committed += len(batch)
	for i, r := range batch {
		if err == nil {
			r.spare |= slots[i].behind &^ r.behind
			r.slot = slots[i]
		}
		// Writers may have requested bits during this commit, often the same ones.
		r.wanted &^= r.dirty()
		r.wantedStale &^= r.stale
		if r.queued = r.wanted|r.wantedStale != 0; r.queued {
			x.queue = append(x.queue, r)
		}
	}
	clear(batch) // or it would keep evicted records in memory
	return err
}

// takeQueue empties the queue, and returns its records with their next slots. Both slices are valid
// until the next call. Called with turn held.
func (x *index) takeQueue() ([]*record, []slot) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.batch, x.queue = x.queue, x.batch[:0]
	x.batch = slices.DeleteFunc(x.batch, func(r *record) bool {
		if r.flags&present != 0 {
			return false
		}
		r.wanted, r.wantedStale, r.queued = 0, 0, false // removed since the request; begin tells the writer
		return true
	})
	x.slots = x.slots[:0]
	for _, r := range x.batch {
		x.slots = append(x.slots, x.marked(r))
		r.wanted, r.wantedStale = 0, 0
	}
	return x.batch, x.slots
}

// marked returns a record's next slot, with the requested bits. Called with mu held.
func (x *index) marked(r *record) slot {
	s := r.slot
	s.toPageA()
	if r.wanted != 0 {
		s.flags |= written
	}
	s.behind |= r.wanted
	s.unflushed |= r.wanted
	legacy, stored := x.coverageOf(r.extent)
	if !x.summing.Load() {
		if !x.format2 { // otherwise uncover does it, after a pending clone has its checksums
			x.setCoverage(r.extent, true, stored)
		}
		return s
	}
	if s.stale |= r.wanted | r.wantedStale; !legacy {
		s.flags |= summed
	}
	return s
}

// marks lists the regions that dirty bits select. Records with such bits are always in memory.
func (x *index) marks(selected func(*record) uint64) (list []block.ExtentMarks) {
	x.each(func(r *record) {
		if regions := selected(r); regions != 0 && x.present(r.extent) {
			list = append(list, block.ExtentMarks{Extent: r.extent, Regions: regions})
		}
	})
	return list
}

// sealed starts a new generation, in which sequence numbers restart at 1.
func (x *index) sealed() {
	x.each(func(r *record) { r.newest.seq, r.older.seq = 0, 0 })
}

// admit makes a write's dirty bits durable, gives clones and snapshots the old content, and
// registers the write as in flight; finish must follow. It may block.
func (x *index) admit(a *access) error {
	began := time.Now()
	var err error
	for {
		state, e := x.begin(a)
		switch {
		case state == ready:
			return nil
		case err != nil:
			return err
		case state == missing:
			return x.errNoRecord(e)
		case state == captured:
			x.giveCaptured(e, x.dataRegions(a, e))
			x.disk.queue.advanced(began)
		case state == unsaved:
			err = x.keeper.save(a.change())
		case state == excluded:
			x.awaitAdmission(a)
		case state == covered:
			err = x.uncover(e)
		case state == unloaded:
			if err = x.load(e); err != nil {
				return x.disk.failUnlessFull(err)
			}
		default:
			x.want(a)
			err = x.commit()
		}
	}
}

// errNoRecord returns the error of a write to an extent that is not present.
func (x *index) errNoRecord(e block.ExtentIndex) error {
	return fmt.Errorf("%w: extent %d has no record on disk %s; it must be allocated first", block.ErrPrecondition, e, x.disk.name)
}
