package index

import (
	"errors"
	"fmt"
	"slices"
	"sort"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file admits writes, and tracks those in flight.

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

// dataRegions returns the regions of e whose data the access changes.
func (t *table) dataRegions(a *Access, e block.ExtentIndex) uint64 {
	if a.Amends {
		return 0
	}
	return t.Geometry.Regions(e, a.Off, a.Length)
}

// missingStale returns the stale bits that an access needs and a record lacks. Called with mu held.
func (c *Coverage) missingStale(a *Access, r *record) uint64 {
	if !c.summing.Load() {
		return 0
	}
	return c.Geometry.Regions(r.Extent, a.Off, a.Length) &^ r.Stale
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
		case x.Captures.current.blocks(e, regions):
			return captured, e
		case r == nil:
			return unloaded, e
		case x.Coverage.mayHaveSums && !x.Coverage.summing.Load() && x.Coverage.covered(r):
			return covered, e
		case regions&^r.dirty()|x.Coverage.missingStale(a, r) != 0:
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
			x.DirtyBits.account(r, regions, a.Length)
			r.spare, r.recent = r.spare&^regions, r.recent|regions
			r.busy++
			r.newest.seq = max(r.newest.seq, a.Seq)
		}
	}
	x.forgetZeroed(a)
	x.noteChange(a)
	a.period, a.Summed = x.period, x.Coverage.summing.Load()
	x.running[a.period]++
	if a.Summed && !a.Amends {
		a.flight = x.Coverage.trace.Begin(grid.WholeBlocks(a.Off, a.Length))
	}
	return Ready, 0
}

// noteChange enters the blocks that an access changes in the change record.
func (x *Index) noteChange(a *Access) {
	switch {
	case a.Amends:
	case a.Only == nil:
		x.Changes.Note(grid.WholeBlocks(a.Off, a.Length))
	default:
		for _, r := range *a.Only {
			x.Changes.Note(r)
		}
	}
}

// Finish ends a write that Begin started, whether it succeeded or failed.
func (x *Index) Finish(a *Access) {
	first, last := x.Geometry.Extent(a.Off), x.Geometry.Extent(a.Off+a.Length-1)
	x.mu.Lock()
	defer x.mu.Unlock()
	x.running[a.period]--
	x.Coverage.trace.Finish(a.flight)
	a.flight = nil
	var tick uint64
	if !a.Amends && !a.Durable {
		tick = x.WriteCount.completed.Add(1)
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
			x.Captures.give(e, x.dataRegions(a, e))
			x.disk.Advanced(began)
		case state == Unsaved:
			err = x.Coverage.keeper.Save(a.Change())
		case state == Excluded:
			x.awaitAdmission(a)
		case state == covered:
			err = x.uncover(e)
		case state == unloaded:
			if err = x.load(e); err != nil {
				return x.disk.FailUnlessFull(err)
			}
		default:
			x.DirtyBits.want(a)
			err = x.DirtyBits.commit()
		}
	}
}

// ErrNoRecord returns the error of a write to an extent that is not present.
func (x *Index) ErrNoRecord(e block.ExtentIndex) error {
	return fmt.Errorf("%w: extent %d has no record on disk %s; it must be allocated first", block.ErrPrecondition, e, x.disk.Name)
}

// drainLimit is how long WithoutWrites holds an extent's new writes behind a slow one.
const drainLimit = 100 * time.Millisecond

// ErrBusy means that WithoutWrites has given up.
var ErrBusy = errors.New("a write is still running")

// WithoutWrites calls do while no write runs in a range of one extent, or returns ErrBusy. The
// index counts running writes by extent, so it first drains all of that. The caller holds the
// extents.
func (x *Index) WithoutWrites(r grid.Range, do func() error) error {
	defer x.exclude(grid.Range{})
	if !x.drainExtent(r.Off) {
		return ErrBusy
	}
	x.exclude(r)
	return do()
}

// drainExtent excludes new writes from the extent at off, and reports whether the others ended.
func (x *Index) drainExtent(off int64) bool {
	e, late := x.Geometry.Extent(off), false
	timer := time.AfterFunc(drainLimit, func() {
		x.mu.Lock()
		defer x.mu.Unlock()
		late = true
		x.idle.Broadcast()
	})
	defer timer.Stop()
	x.mu.Lock()
	defer x.mu.Unlock()
	x.excluded = x.RangeOf(e)
	for r := x.record(e); r != nil && r.busy > 0; x.idle.Wait() {
		if late {
			return false
		}
	}
	return true
}

func (x *Index) exclude(r grid.Range) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.excluded = r
	x.idle.Broadcast()
}

// excludes reports whether an access must wait for WithoutWrites. Called with mu held.
func (x *Index) excludes(a *Access) bool {
	return a.Off < x.excluded.End && x.excluded.Off < a.Off+a.Length && !a.Amends
}

func (x *Index) awaitAdmission(a *Access) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for x.excludes(a) {
		x.idle.Wait()
	}
}

// maxZeroed bounds Index.zeroed. It exceeds the requests that a kernel device has outstanding.
const maxZeroed = 1024

// NoteZeroed records that a range was zeroed in place. Any later access to it forgets that, unless
// it erases too.
func (x *Index) NoteZeroed(r grid.Range) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if len(x.zeroed) >= maxZeroed {
		x.zeroed = nil
	}
	x.zeroed = x.zeroed.Union(grid.Ranges{r})
}

// NotZeroed returns the parts of a range that NoteZeroed does not cover.
func (x *Index) NotZeroed(r grid.Range) grid.Ranges {
	x.mu.Lock()
	defer x.mu.Unlock()
	return grid.Ranges{r}.Without(x.zeroed)
}

// forgetZeroed drops the zeroed ranges that an access may change. Called with mu held.
func (x *Index) forgetZeroed(a *Access) {
	if a.erases || len(x.zeroed) == 0 {
		return
	}
	from := sort.Search(len(x.zeroed), func(n int) bool { return x.zeroed[n].End > a.Off })
	to := sort.Search(len(x.zeroed), func(n int) bool { return x.zeroed[n].Off >= a.Off+a.Length })
	x.zeroed = slices.Delete(x.zeroed, from, to)
}
