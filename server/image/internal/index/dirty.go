package index

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Everywhere is the mask of all regions of an extent.
const Everywhere = ^uint64(0)

// Readiness says whether a write may start.
type Readiness uint8

// The answers of Begin.
const (
	Ready    Readiness = iota // it has started: Finish must follow
	missing                   // an extent is not present
	captured                  // a capture still needs the old content
	unloaded                  // an index group's records are not in memory
	covered                   // checksums are off, and the write would outdate some
	unmarked                  // a region's dirty bits are not durably set
	Unsaved                   // a snapshot may need the old content
	Excluded                  // preallocation is writing zeros there
	Unsuited                  // only the blocking path can execute it
)

// Access is a write as the index sees it.
type Access struct {
	Off, Length int64
	Seq         block.Sequence
	Amends      bool  // it changes only checksums, so it needs no dirty bits
	period      uint8 // set by Begin
	Summed      bool  // set by Begin: the write must update head.sum
	Durable     bool  // set before Finish: the write has succeeded, and needs no sync

	Data []byte       // the new content, if it is known
	Only *grid.Ranges // the blocks that change; nil stands for all

	erases   bool        // it is a trim or a zeroing
	Released grid.Ranges // the blocks that a trim must free

	flight *device.Flight // set by Begin, if the write can outdate checksums
}

// WriteOf returns the access of a write, a trim or a zeroing.
func WriteOf(w *block.IO) Access {
	return Access{Off: w.Offset, Length: w.Length, Seq: w.Sequence, Data: w.Data, erases: w.Op != block.OpWrite}
}

// dirty returns the regions in which a write needs no more dirty bits.
func (s *Slot) dirty() uint64 { return s.Behind & s.Unflushed }

// dataRegions returns the regions of e whose data the access changes.
func (x *Index) dataRegions(a *Access, e block.ExtentIndex) uint64 {
	if a.Amends {
		return 0
	}
	return x.Geometry.Regions(e, a.Off, a.Length)
}

// missingStale returns the stale bits that an access needs and a record lacks. Called with mu held.
func (x *Index) missingStale(a *Access, r *record) uint64 {
	if !x.summing.Load() {
		return 0
	}
	return x.Geometry.Regions(r.Extent, a.Off, a.Length) &^ r.Stale
}

// Begin starts a write if all its regions are durably dirty. Otherwise it has no effect, and
// returns the reason and the affected extent.
func (x *Index) Begin(a *Access) (Readiness, block.ExtentIndex) {
	first, last := x.Geometry.Extent(a.Off), x.Geometry.Extent(a.Off+a.Length-1)
	x.mu.Lock()
	defer x.mu.Unlock()
	for e := first; e <= last; e++ {
		if !x.Present(e) {
			return missing, e
		}
		regions, r := x.dataRegions(a, e), x.record(e)
		switch {
		case x.capture.blocks(e, regions):
			return captured, e
		case r == nil:
			return unloaded, e
		case x.mayHaveSums && !x.summing.Load() && x.covered(r):
			return covered, e
		case regions&^r.dirty()|x.missingStale(a, r) != 0:
			return unmarked, e
		}
	}
	if x.excludes(a) {
		return Excluded, first
	}
	if !x.IsSaved(a) {
		return Unsaved, first
	}
	for e := first; e <= last; e++ {
		r := x.record(e)
		regions := x.Geometry.Regions(e, a.Off, a.Length)
		if r.touched |= regions; a.Amends {
			r.amending++
		} else {
			x.account(r, regions, a.Length)
			r.spare, r.recent = r.spare&^regions, r.recent|regions
			r.busy++
			r.newest.seq = max(r.newest.seq, a.Seq)
		}
	}
	x.forgetZeroed(a)
	a.period, a.Summed = x.period, x.summing.Load()
	x.running[a.period]++
	if a.Summed && !a.Amends {
		a.flight = x.trace.Begin(grid.WholeBlocks(a.Off, a.Length))
	}
	return Ready, 0
}

// Finish ends a write that Begin started, whether it succeeded or failed.
func (x *Index) Finish(a *Access) {
	first, last := x.Geometry.Extent(a.Off), x.Geometry.Extent(a.Off+a.Length-1)
	x.mu.Lock()
	defer x.mu.Unlock()
	x.running[a.period]--
	x.trace.Finish(a.flight)
	a.flight = nil
	var tick uint64
	if !a.Amends && !a.Durable {
		tick = x.completed.Add(1)
	}
	for e := first; e <= last; e++ {
		r := x.record(e)
		if a.Amends {
			r.amending--
		} else {
			r.busy--
			r.newest.tick = max(r.newest.tick, tick)
		}
		if r.busy+r.amending == 0 {
			x.idle.Broadcast()
		}
	}
}

// want requests the dirty and stale bits that a write needs.
func (x *Index) want(a *Access) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for e := x.Geometry.Extent(a.Off); e <= x.Geometry.Extent(a.Off+a.Length-1); e++ {
		r := x.record(e)
		if r == nil {
			continue // evicted from memory; Begin reports this
		}
		if stale := x.missingStale(a, r); stale != 0 {
			if r.Stale != 0 { // writes are scattered, or move through the extent
				stale = Everywhere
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
func (x *Index) wantBacklog(off, length int64) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	e := x.Geometry.Extent(off)
	r, need := x.record(e), x.Geometry.Regions(e, off, length)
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
	x.enqueue(r, backlog)
	return true
}

// MarkBacklog commits what wantBacklog requests.
func (x *Index) MarkBacklog(off, length int64) error {
	if x.wantBacklog(off, length) {
		return x.commit()
	}
	return nil
}

// enqueue adds regions to the next commit. Called with mu held.
func (x *Index) enqueue(r *record, regions uint64) {
	r.wanted |= regions
	if !r.queued {
		r.queued = true
		x.queue = append(x.queue, r)
	}
}

// commit makes the requested dirty bits durable, in a group commit with other writers.
func (x *Index) commit() error { return x.commits.Do(x.commitQueue) }

func (x *Index) commitQueue() error {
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
			r.spare |= slots[i].Behind &^ r.Behind
			r.Slot = slots[i]
		}
		// Writers may have requested bits during this commit, often the same ones.
		r.wanted &^= r.dirty()
		r.wantedStale &^= r.Stale
		if r.queued = r.wanted|r.wantedStale != 0; r.queued {
			x.queue = append(x.queue, r)
		}
	}
	clear(batch) // or it would keep evicted records in memory
	return err
}

// takeQueue empties the queue, and returns its records with their next slots. Both slices are valid
// until the next call. Called with turn held.
func (x *Index) takeQueue() ([]*record, []Slot) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.batch, x.queue = x.queue, x.batch[:0]
	x.batch = slices.DeleteFunc(x.batch, func(r *record) bool {
		if r.Flags&Present != 0 {
			return false
		}
		r.wanted, r.wantedStale, r.queued = 0, 0, false // removed since the request; Begin tells the writer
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
func (x *Index) marked(r *record) Slot {
	s := r.Slot
	s.toPageA()
	if r.wanted != 0 {
		s.Flags |= Written
	}
	s.Behind |= r.wanted
	s.Unflushed |= r.wanted
	legacy, stored := x.coverageOf(r.Extent)
	if !x.summing.Load() {
		if !x.mayHaveSums { // otherwise uncover does it, after a pending clone has its checksums
			x.setCoverage(r.Extent, true, stored)
		}
		return s
	}
	x.trace.Publish()
	if s.Stale |= r.wanted | r.wantedStale; !legacy {
		s.Flags |= Summed
	}
	return s
}

// marks lists the regions that dirty bits select. Records with such bits are always in memory.
func (x *Index) marks(selected func(*record) uint64) (list []block.ExtentMarks) {
	x.each(func(r *record) {
		if regions := selected(r); regions != 0 && x.Present(r.Extent) {
			list = append(list, block.ExtentMarks{Extent: r.Extent, Regions: regions})
		}
	})
	return list
}

// sealed starts a new generation, in which sequence numbers restart at 1.
func (x *Index) sealed() {
	x.each(func(r *record) { r.newest.seq, r.older.seq = 0, 0 })
}

// Admit makes a write's dirty bits durable, gives clones and snapshots the old content, and
// registers the write as in flight; Finish must follow. It may block.
func (x *Index) Admit(a *Access) error {
	began := time.Now()
	var err error
	for {
		state, e := x.Begin(a)
		switch {
		case state == Ready:
			return nil
		case err != nil:
			return err
		case state == missing:
			return x.ErrNoRecord(e)
		case state == captured:
			x.giveCaptured(e, x.dataRegions(a, e))
			x.disk.Queue.Advanced(began)
		case state == Unsaved:
			err = x.keeper.Save(a.Change())
		case state == Excluded:
			x.awaitAdmission(a)
		case state == covered:
			err = x.uncover(e)
		case state == unloaded:
			if err = x.load(e); err != nil {
				return x.disk.FailUnlessFull(err)
			}
		default:
			x.want(a)
			err = x.commit()
		}
	}
}

// ErrNoRecord returns the error of a write to an extent that is not present.
func (x *Index) ErrNoRecord(e block.ExtentIndex) error {
	return fmt.Errorf("%w: extent %d has no record on disk %s; it must be allocated first", block.ErrPrecondition, e, x.disk.Name)
}
