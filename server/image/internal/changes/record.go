// Package changes records which blocks of an image have changed since the snapshots of earlier
// backups. See "The change record" in server/replica/CHANGES.md.
package changes

import (
	"slices"
	"sync"

	"github.com/RoaringBitmap/roaring/v2"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Record is the change record of one image. It is safe for concurrent use, and does no I/O.
type Record struct {
	groupSize int64 // in bytes

	pruning sync.Mutex // held by Prune, which alone removes intervals
	mu      sync.Mutex
	// intervals is in order of age. Only the blocks of the last interval change, so the others can be
	// read without mu.
	intervals []*Interval
}

// Interval is the changes from one cut to the next.
type Interval struct {
	baseline block.Baseline // zero until the cut's snapshot is complete; guarded by the record's mu
	// blocks has the changed blocks of each extent group that the image has held throughout. Any block
	// of another group may have changed.
	blocks map[block.GroupIndex]*roaring.Bitmap
}

// New returns a record without a baseline.
func New(g block.Geometry) *Record { return &Record{groupSize: g.GroupSize()} }

// Note records a change, before it begins.
func (r *Record) Note(changed grid.Range) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.intervals) == 0 {
		return
	}
	for part := range changed.Split(r.groupSize) {
		group, first, end := r.locate(part)
		// AddRange would allocate memory in almost every call.
		for blocks := r.intervals[len(r.intervals)-1].blocks[group]; blocks != nil && first < end; first++ {
			blocks.Add(first)
		}
	}
}

// locate numbers the blocks of a range within their extent group.
func (r *Record) locate(part grid.Range) (group block.GroupIndex, first, end uint32) {
	first = uint32(part.Off % r.groupSize / grid.Grain)
	return block.GroupIndex(part.Off / r.groupSize), first, first + uint32(part.Len()/grid.Grain)
}

// Forget records that any block of an extent group may change without a Note.
func (r *Record) Forget(group block.GroupIndex) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.intervals) > 0 {
		delete(r.intervals[len(r.intervals)-1].blocks, group)
	}
}

// Cut starts an interval for the extent groups of a snapshot. No change to them may be in progress.
func (r *Record) Cut(groups []block.GroupIndex) *Interval {
	next := &Interval{blocks: make(map[block.GroupIndex]*roaring.Bitmap, len(groups))}
	for _, group := range groups {
		next.blocks[group] = roaring.New()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.intervals = append(r.intervals, next)
	return next
}

// Name makes a cut the baseline of its snapshot. It returns what the snapshot's own record starts
// with, which must not be changed.
func (r *Record) Name(cut *Interval, b block.Baseline) *Record {
	r.mu.Lock()
	defer r.mu.Unlock()
	cut.baseline = b
	return &Record{groupSize: r.groupSize, intervals: slices.Clone(r.intervals[:max(0, slices.Index(r.intervals, cut))])}
}

// Prune gives up the baselines of all other snapshots, and those of superseded attempts. It leaves the last interval alone.
func (r *Record) Prune(keep []block.VolumeID) {
	r.pruning.Lock()
	defer r.pruning.Unlock()
	all := r.copyIntervals()
	closed := all[:max(0, len(all)-1)]
	var kept []*Interval
	for n, next := range closed {
		retried := slices.ContainsFunc(all[n+1:], func(later Interval) bool { return later.baseline.Snapshot == next.baseline.Snapshot })
		if slices.Contains(keep, next.baseline.Snapshot) && !retried {
			kept = append(kept, &next)
		} else if len(kept) > 0 {
			kept[len(kept)-1] = kept[len(kept)-1].followedBy(next)
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.intervals = append(kept, r.intervals[len(closed):]...)
}

// copyIntervals returns the intervals with their present names. The copies share their blocks.
func (r *Record) copyIntervals() (list []Interval) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, i := range r.intervals {
		list = append(list, *i)
	}
	return list
}

// followedBy returns one interval in place of two.
func (i *Interval) followedBy(next Interval) *Interval {
	both := &Interval{baseline: i.baseline, blocks: map[block.GroupIndex]*roaring.Bitmap{}}
	for group, blocks := range i.blocks {
		if later := next.blocks[group]; later != nil {
			both.blocks[group] = roaring.Or(blocks, later)
		}
	}
	return both
}

// Since returns the blocks of a range that may differ from a baseline. known is false if the record
// lacks the baseline, or an extent group of the range.
func (r *Record) Since(b block.Baseline, within grid.Range) (changed grid.Ranges, known bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	from := slices.IndexFunc(r.intervals, func(i *Interval) bool { return i.baseline == b })
	if from < 0 || b.Snapshot.IsZero() {
		return nil, false
	}
	for part := range within.Split(r.groupSize) {
		group, first, end := r.locate(part)
		wanted, found := roaring.New(), roaring.New()
		wanted.AddRange(uint64(first), uint64(end))
		for _, i := range r.intervals[from:] {
			if i.blocks[group] == nil {
				return nil, false
			}
			found.Or(roaring.And(i.blocks[group], wanted))
		}
		for start, stop := range found.Ranges() {
			changed.Add(grid.Range{Off: int64(start) * grid.Grain, End: int64(stop) * grid.Grain}.Shift(int64(group) * r.groupSize))
		}
	}
	return changed, true
}
