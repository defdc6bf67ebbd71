package index

import (
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// table is the records of head.idx in memory. It is divided into index groups of 64 extents, one per
// page pair, which are distinct from extent groups. Presence takes one bit per extent and is read
// without a lock. Records are kept only for index groups with dirty bits, writes in flight or
// migrations, so an idle volume needs almost no memory.
type table struct {
	Geometry block.Geometry
	extents  atomic.Int64 // within the volume's size
	// tree is replaced when the volume grows; its pointers are set once.
	tree atomic.Pointer[[]atomic.Pointer[node]]

	// mu guards the records, and the state of all parts of the index that writes use. It is one lock,
	// so that a write begins and finishes with one acquisition each. It is never held across I/O.
	mu sync.Mutex
}

// groupsPerNode makes a node cover 4096 extents: 256 GiB of a volume with
// extents of 64 MiB, in 2.5 KiB of memory.
const groupsPerNode = 64

type node [groupsPerNode]group

type group struct {
	// Bit i is set if extent i has a valid record and lies within head.img. Changed only under mu.
	present atomic.Uint64
	kept    atomic.Uint64 // likewise for the extents with that flag
	// live is nil if the records are only in the file, which implies no dirty bits, writes in
	// flight or migrations. Guarded by mu.
	live     *records
	coverage *groupCoverage // nil: like the zero value; guarded by mu
	budget   int32          // regions that may stay marked for one period; guarded by mu
	paid     bool           // the budget has set or kept its bits in this period; guarded by mu
}

type records [slotsPerPage]record

// record is an extent's on-disk record and in-memory state. Guarded by the table's mu.
type record struct {
	Slot // as on disk, except that dirty bits are cleared here first

	spare       uint64 // behind bits of regions that do not differ; see spare.go
	wanted      uint64 // requested dirty bits that are not durable yet
	wantedStale uint64 // likewise for stale bits
	touched     uint64 // regions in which an access began since a checkpoint looked
	activity    activity

	newest lastWrite // of all writes
	older  lastWrite // of those before the last expiry
	recent uint64    // regions in which a write began since then

	busy     int32 // writes running on the extent
	amending int32 // running changes of checksums alone
	damaged  bool  // neither slot on disk is good
	queued   bool  // in DirtyBits.queue
}

// clean reports whether the record can be dropped from memory.
func (r *record) clean() bool {
	return r.Behind|r.Unflushed|r.Stale|r.wanted == 0 && r.Flags&Arriving == 0 && !r.queued && r.busy+r.amending == 0
}

// nodesFor returns the number of tree nodes for size bytes, rounded up to whole extent groups.
func (t *table) nodesFor(size int64) int {
	extents := t.Geometry.ExtentGroups(size) * block.ExtentsPerGroup
	return int((extents + groupsPerNode*slotsPerPage - 1) / (groupsPerNode * slotsPerPage))
}

// resize makes room for a volume of size bytes. Called with mu held, or before use.
func (t *table) resize(size int64) {
	t.extents.Store(t.Geometry.Extents(size))
	n := t.nodesFor(size)
	old := t.tree.Load()
	if old != nil && len(*old) >= n {
		return
	}
	tree := make([]atomic.Pointer[node], n)
	if old != nil {
		for i := range *old {
			tree[i].Store((*old)[i].Load())
		}
	}
	t.tree.Store(&tree)
}

// group returns nil if no extent of e's index group was ever allocated. It needs no lock.
func (t *table) group(e block.ExtentIndex) *group {
	tree := *t.tree.Load()
	k := int(e / slotsPerPage)
	if k/groupsPerNode >= len(tree) {
		return nil
	}
	n := tree[k/groupsPerNode].Load()
	if n == nil {
		return nil
	}
	return &n[k%groupsPerNode]
}

// makeGroup returns e's index group, creating it if necessary. e must be within the tree's range.
// Called with mu held, or before the index is in use.
func (t *table) makeGroup(e block.ExtentIndex) *group {
	p := &(*t.tree.Load())[e/slotsPerPage/groupsPerNode]
	if p.Load() == nil {
		p.Store(new(node))
	}
	return t.group(e)
}

// Present reports whether e can be read and written. Safe without a lock.
func (t *table) Present(e block.ExtentIndex) bool {
	g := t.group(e)
	return g != nil && g.present.Load()>>(e%slotsPerPage)&1 != 0
}

// Absent is the first extent of [off, off+length) that is not present; ok if all are.
func (t *table) Absent(off, length int64) (e block.ExtentIndex, ok bool) {
	last := t.Geometry.Extent(off + length - 1)
	for e = t.Geometry.Extent(off); e <= last; e++ {
		if !t.Present(e) {
			return e, false
		}
	}
	return 0, true
}

// record is e's record if its group is in memory. Called with mu held.
func (t *table) record(e block.ExtentIndex) *record {
	g := t.group(e)
	if g == nil || g.live == nil {
		return nil
	}
	return &g.live[e%slotsPerPage]
}

// groups yields the index groups that were ever allocated, with their first extents.
func (t *table) groups(yield func(block.ExtentIndex, *group) bool) {
	tree := *t.tree.Load()
	for i := range tree {
		n := tree[i].Load()
		for k := 0; n != nil && k < len(n); k++ {
			if !yield(block.ExtentIndex((i*groupsPerNode+k)*slotsPerPage), &n[k]) {
				return
			}
		}
	}
}

// each visits all records in memory, as eachGroup does.
func (t *table) each(visit func(*record)) {
	t.eachGroup(func(g *group) {
		for i := range g.live {
			visit(&g.live[i])
		}
	})
}

// some reports whether any record in memory matches.
func (t *table) some(match func(*record) bool) (found bool) {
	t.each(func(r *record) { found = found || match(r) })
	return found
}

// eachGroup visits the index groups that are in memory, in order. It holds mu for one node at a
// time, so that scanning a large volume does not stall writers.
func (t *table) eachGroup(visit func(*group)) {
	for i := range *t.tree.Load() {
		if n := (*t.tree.Load())[i].Load(); n != nil {
			t.mu.Lock()
			for j := range n {
				if n[j].live != nil {
					visit(&n[j])
				}
			}
			t.mu.Unlock()
		}
	}
}

// Holds reports whether head.img has an extent, for the volume or only for its snapshots. It looks
// twice, because the extent may be changing from either state to the other.
func (t *table) Holds(e block.ExtentIndex) bool {
	if t.Present(e) {
		return true
	}
	return t.Kept(e) || t.Present(e)
}

// Kept reports whether an extent has left the volume, but snapshots may still read its data.
func (t *table) Kept(e block.ExtentIndex) bool {
	g := t.group(e)
	return g != nil && g.kept.Load()>>(e%slotsPerPage)&1 != 0
}

// KeptExtentGroups lists the extent groups that have a kept extent, in order.
func (t *table) KeptExtentGroups() (extentGroups []block.GroupIndex) {
	for first, g := range t.groups {
		for set := g.kept.Load(); set != 0; set &= set - 1 {
			extentGroups = append(extentGroups, (first + block.ExtentIndex(bits.TrailingZeros64(set))).GroupOf())
		}
	}
	return slices.Compact(extentGroups)
}

// Moving reports whether a record has the arriving flag. Such records are always in memory.
func (t *table) Moving(e block.ExtentIndex) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.record(e)
	return r != nil && r.Flags&Arriving != 0
}

// Arriving lists the migrating extent groups, in order.
func (t *table) Arriving() (extentGroups []block.GroupIndex) {
	t.each(func(r *record) {
		if r.Flags&Arriving != 0 {
			extentGroups = append(extentGroups, r.Extent.GroupOf())
		}
	})
	return slices.Compact(extentGroups)
}

// ExtentAt returns the extent that has an offset.
func (t *table) ExtentAt(off int64) block.ExtentIndex { return t.Geometry.Extent(off) }

// RangeOf returns the bytes of an extent.
func (t *table) RangeOf(e block.ExtentIndex) grid.Range { return extentRange(t.Geometry, e) }

func extentRange(g block.Geometry, e block.ExtentIndex) grid.Range {
	return grid.WholeBlocks(int64(e)*g.ExtentSize, g.ExtentSize)
}

// AbsentIn returns the parts of a range whose extents are not present.
func (t *table) AbsentIn(r grid.Range) (set grid.Ranges) {
	for part := range r.Split(t.Geometry.ExtentSize) {
		if !t.Present(t.Geometry.Extent(part.Off)) {
			set.Add(part)
		}
	}
	return set
}

// InMemory returns an extent's record if that is in memory, as it is while it has dirty or stale
// bits. Otherwise the result is zero.
func (t *table) InMemory(e block.ExtentIndex) Slot {
	t.mu.Lock()
	defer t.mu.Unlock()
	if r := t.record(e); r != nil {
		return r.Slot
	}
	return Slot{}
}

func (t *table) hasStale() bool { return t.some(func(r *record) bool { return r.Stale != 0 }) }

// dirtyExtents lists the regions that dirty bits select. Records with such bits are always in memory.
func (t *table) dirtyExtents(selected func(*record) uint64) (list []block.DirtyExtent) {
	t.each(func(r *record) {
		if regions := selected(r); regions != 0 && t.Present(r.Extent) {
			list = append(list, block.DirtyExtent{Extent: r.Extent, Regions: regions})
		}
	})
	return list
}

// rewritten updates memory with records that were written to both pages. It can remove an extent,
// but never makes one present. Spare bits become ordinary ones, because the change may rely on
// them.
func (t *table) rewritten(slots []Slot) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, s := range slots {
		r := t.record(s.Extent)
		if r.Slot, r.spare, r.damaged = s, 0, false; s.Flags&Present == 0 {
			group, bit := t.group(s.Extent), uint64(1)<<(s.Extent%slotsPerPage)
			if s.Flags&Kept == 0 {
				group.kept.And(^bit)
			} else if t.Present(s.Extent) {
				group.kept.Or(bit) // first, so that snapshots never miss the extent
			}
			group.present.And(^bit)
		}
	}
}
