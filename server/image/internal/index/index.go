package index

import (
	"fmt"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/changes"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Index is an open head.idx. It allocates and removes extents, admits writes and runs checkpoints,
// which involve several of its Parts. It is safe for concurrent use, and so are they.
//
// Locks, in order: moves, the file's turn, the table's mu.
type Index struct {
	table
	Parts
	disk    *device.Device
	file    file
	count   WriteCount
	storage Storage // set by Register

	// moves serializes checkpoints, removing extents and making them present again. Other
	// goroutines can acquire the file's turn between the steps of its holder.
	moves device.Turn

	// truncated lists the extents that are recorded as present, but lay beyond the end of head.img
	// when it was opened. Guarded by the file's turn.
	truncated []block.ExtentIndex
	destroyed []block.ExtentIndex // the extents whose records the open found damaged

	// The remaining fields are guarded by mu. running counts the writes in flight by the period in
	// which they began. A checkpoint that clears aged regions starts the other period.
	running  [2]int32
	period   uint8
	excluded grid.Range  // no write starts here; see WithoutWrites
	zeroed   grid.Ranges // zeroed in place, and not written since; see NoteZeroed
	idle     sync.Cond   // broadcast when the last write to an extent ends, or excluded changes
}

// Parts is the activities of an index that have their own state.
type Parts struct {
	Headers    *Headers
	DirtyBits  *DirtyBits
	Coverage   *Coverage
	Captures   *Captures
	WriteCount *WriteCount
	Changes    *changes.Record
}

// newIndex returns an index without a file, a header or records.
func newIndex(d *device.Device, name string) *Index {
	x := &Index{table: table{Geometry: d.Geometry}, disk: d, moves: device.NewTurn()}
	x.file = file{disk: d, name: name, turn: device.NewTurn()}
	t, f := &x.table, &x.file
	x.idle.L, x.WriteCount = &t.mu, &x.count
	x.WriteCount.NoteWrite()
	x.Changes = changes.New(d.Geometry)
	x.Coverage = &Coverage{table: t, layout: NewPageLayout(d.Geometry), trace: d.NewTrace()}
	x.Headers = &Headers{disk: d, file: f, coverage: x.Coverage}
	x.DirtyBits = &DirtyBits{table: t, file: f, coverage: x.Coverage, count: x.WriteCount, commits: device.NewRounds()}
	x.Captures = &Captures{table: t, headers: x.Headers, coverage: x.Coverage}
	return x
}

// presentOutside visits, in order, the records of present extents outside the given extent groups.
// Called with turn held.
func (x *Index) presentOutside(extentGroups extentGroupSet, visit func(*record)) error {
	for first, g := range x.groups {
		here := g.present.Load()
		for extentGroup := first.GroupOf(); here != 0; extentGroup, here = extentGroup+1, here>>block.ExtentsPerGroup {
			if here&(1<<block.ExtentsPerGroup-1) == 0 || extentGroups[extentGroup] {
				continue
			}
			if err := x.loadInTurn(extentGroup.First()); err != nil {
				return err
			}
			x.mu.Lock()
			for e := extentGroup.First(); e < extentGroup.First()+block.ExtentsPerGroup; e++ {
				if x.Present(e) {
					visit(x.record(e))
				}
			}
			x.mu.Unlock()
		}
	}
	return nil
}

// load brings the records of e's group into memory.
func (x *Index) load(e block.ExtentIndex) error {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	return x.loadInTurn(e)
}

// loaded returns a copy of e's record, which it loads if necessary. Called with turn held.
func (x *Index) loaded(e block.ExtentIndex) (record, error) {
	if err := x.loadInTurn(e); err != nil {
		return record{}, x.disk.FailUnlessFull(err)
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	return *x.record(e), nil
}

func (x *Index) loadInTurn(e block.ExtentIndex) error {
	x.mu.Lock()
	loaded := x.record(e) != nil
	x.mu.Unlock()
	if loaded {
		return nil
	}
	k := int64(e / slotsPerPage)
	pages := make([]byte, groupSize)
	if err := x.file.read(pages, groupOffset(k)); err != nil {
		return err
	}
	live, err := x.decodeGroup(pages, k)
	if err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.makeGroup(e).live = live
	for n := range live {
		// Damage since the open can set dirty bits, and writes then start without a commit.
		if r := &live[n]; r.Legacy() && r.Unflushed != 0 {
			_, stored := x.Coverage.coverageOf(r.Extent)
			x.Coverage.setCoverage(r.Extent, true, stored)
		}
	}
	return nil
}

// Seal durably raises the generation; see Image.Seal. Unless g is stale, it first calls accepted.
func (x *Index) Seal(g, admitted block.Generation, accepted func()) error {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	h := x.Headers.header
	if g < h.Generation {
		return fmt.Errorf("seal volume %s at generation %d: %w: disk %s has seen %d", x.file.name, g, block.ErrStale, x.disk.Name, h.Generation)
	}
	accepted()
	if g == h.Generation {
		return nil
	}
	if h.Generation = g; h.Content >= admitted {
		h.Content = g
	}
	if err := x.Headers.write(h); err != nil {
		return fmt.Errorf("seal volume %s: %w", x.file.name, err)
	}
	x.DirtyBits.sealed()
	x.Headers.generation.Store(uint64(g))
	return nil
}

// Grow durably increases the size. An equal size is a no-op, and a smaller one is ErrInvalid.
func (x *Index) Grow(size int64) error {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	switch now := x.Headers.Size(); {
	case size < now:
		return fmt.Errorf("%w: from %d to %d bytes; a volume cannot shrink", block.ErrInvalid, now, size)
	case size == now:
		return nil
	}
	if err := x.storage.Extend(size, x.LastPresent(size), x.giveUpTruncated); err != nil {
		return err
	}
	h := x.Headers.header
	h.Size = size
	if err := x.Headers.write(h); err != nil {
		return err
	}
	x.mu.Lock()
	x.resize(size)
	x.mu.Unlock()
	x.Headers.size.Store(size)
	return nil
}

// ExtentsWhere returns the extents whose records match.
func (x *Index) ExtentsWhere(extents []block.ExtentIndex, match func(Slot) bool) (found []block.ExtentIndex, err error) {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	for _, e := range extents {
		r, err := x.loaded(e)
		if err != nil {
			return nil, err
		}
		if match(r.Slot) {
			found = append(found, e)
		}
	}
	return found, nil
}

// LastPresent is the end of the last extent that is present or kept, at most size.
func (x *Index) LastPresent(size int64) int64 {
	for e := int64(x.nodesFor(x.Headers.Size()))*groupsPerNode*slotsPerPage - 1; e >= 0; e-- {
		if x.group(block.ExtentIndex(e)) == nil {
			e -= e % (groupsPerNode * slotsPerPage) // nothing in the whole node
			continue
		}
		if x.Holds(block.ExtentIndex(e)) {
			return min(size, (e+1)*x.Geometry.ExtentSize)
		}
	}
	return 0
}

// Lost lists the groups' extents, below Size, that have no valid record or lie beyond the end of
// head.img. If the groups were committed on this disk, it has lost these extents.
func (x *Index) Lost(extentGroups []block.GroupIndex) []block.ExtentIndex {
	return Lacking(extentGroups, x.Geometry.Extents(x.Headers.Size()), x.Present)
}

// Lacking lists the groups' extents that has rejects, in a volume of so many extents.
func Lacking(extentGroups []block.GroupIndex, extents int64, has func(block.ExtentIndex) bool) (lost []block.ExtentIndex) {
	for _, r := range extentGroups {
		for e := r.First(); e < r.First()+block.ExtentsPerGroup && int64(e) < extents; e++ {
			if !has(e) {
				lost = append(lost, e)
			}
		}
	}
	return lost
}

// extentGroupSet is a set of extent groups.
type extentGroupSet map[block.GroupIndex]bool

func setOf(extentGroups []block.GroupIndex) extentGroupSet {
	s := make(extentGroupSet, len(extentGroups))
	for _, r := range extentGroups {
		s[r] = true
	}
	return s
}

// RegionsOf returns the regions of present extents that a set touches.
func (x *Index) RegionsOf(set grid.Ranges) (list []block.DirtyExtent) {
	g := x.Geometry
	for _, whole := range set.Within(grid.Ranges{{End: x.Headers.Size()}}) {
		for r := range whole.Split(g.ExtentSize) {
			e := g.Extent(r.Off)
			if !x.Present(e) {
				continue
			}
			if len(list) == 0 || list[len(list)-1].Extent != e {
				list = append(list, block.DirtyExtent{Extent: e})
			}
			list[len(list)-1].Regions |= g.Regions(e, r.Off, r.Len())
		}
	}
	return list
}

// Storage is the place of an image's data, which follows the changes of its extents.
type Storage interface {
	// Extend makes room for size bytes, or at least for need bytes. It calls beforeGrowth before
	// the file grows. The index makes one call of Extend or Blank at a time.
	Extend(size, need int64, beforeGrowth func() error) error
	// Blank durably zeroes extents that are about to be allocated, and reports whether they have
	// checksums. written means that their records will count as written.
	Blank(extents []block.ExtentIndex, written bool, beforeGrowth func() error) (summed bool, err error)
	// FreeAll durably releases the space of extents that are being removed.
	FreeAll(extents []block.ExtentIndex) error
	// TakesNoSpace reports whether no block of an extent group is known to be allocated.
	TakesNoSpace(extentGroup block.GroupIndex) bool
	// ExtentsChanged announces that the image has gained or lost extents. It must not block.
	ExtentsChanged(extents []block.ExtentIndex)
	// DropSums discards the checksums of an extent that will be written without them.
	DropSums(e block.ExtentIndex) error
}

// Keeper preserves an image's old content for its snapshots.
type Keeper interface {
	// Saved reports whether the snapshots are known to need nothing of a range. It must not block
	// or call the index.
	Saved(r grid.Range) bool
	// Save gives the snapshots what they need of the blocks that are about to change.
	Save(c Change) error
	// HasSnapshots reports whether any snapshot may read the image.
	HasSnapshots() bool
	// PairingFor returns the pairing of a header that is about to be written.
	PairingFor(next Header) Pairing
	// WithdrawTrust announces that the cache drops checksums on which a snapshot may rely. It must
	// not block or call the index.
	WithdrawTrust()
}

// Change is the blocks that an access changes.
type Change struct {
	Ranges grid.Ranges
	// Data is the new content from Off on, as far as it is known.
	Off  int64
	Data []byte
}

// Register sets the hooks, before the first change of the index.
func (x *Index) Register(s Storage, k Keeper) {
	x.storage, x.Coverage.keeper = s, k
}

// IsSaved reports whether an access is known to change nothing that a snapshot needs.
func (x *Index) IsSaved(a *Access) bool {
	switch {
	case a.Amends:
		return true
	case a.Only == nil:
		return x.Coverage.keeper.Saved(grid.WholeBlocks(a.Off, a.Length))
	}
	return !slices.ContainsFunc(*a.Only, func(r grid.Range) bool { return !x.Coverage.keeper.Saved(r) })
}

// Change returns what the access changes.
func (a *Access) Change() Change {
	c := Change{Ranges: grid.Ranges{grid.WholeBlocks(a.Off, a.Length)}, Off: a.Off, Data: a.Data}
	if a.Only != nil {
		c.Ranges = *a.Only
	}
	return c
}
