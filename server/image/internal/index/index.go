package index

import (
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// groupsPerNode makes a node cover 8192 extents: 512 GiB of a volume with
// extents of 64 MiB, in 5 KiB of memory.
const groupsPerNode = 128

// Index is head.idx in memory. It is divided into index groups of 64 extents, one per page pair,
// which are distinct from extent groups. Presence takes one bit per extent and is read without a
// lock. Records are kept only for index groups with dirty bits, writes in flight or migrations, so
// an idle volume needs almost no memory.
//
// Locks, in order: moves, turn, mu.
type Index struct {
	disk     *device.Device
	name     string // of the image's directory
	file     vfs.File
	Geometry block.Geometry
	layout   PageLayout
	storage  Storage // set by Register, like keeper
	keeper   Keeper

	size       atomic.Int64 // mirrors header, like generation
	generation atomic.Uint64

	// moves serializes checkpoints, removing extents and making them present again. Other
	// goroutines can acquire turn between the steps of its holder.
	moves device.Turn

	// turn is held across every write to the file.
	turn    device.Turn
	headers // guarded by turn
	// truncated lists the extents that are recorded as present, but lay beyond the end of head.img
	// when it was opened. Guarded by turn.
	truncated []block.ExtentIndex
	destroyed []block.ExtentIndex // the extents whose records the open found damaged
	// Buffers that keep a commit from allocating. Guarded by turn.
	batch   []*record
	slots   []Slot
	encoded []byte

	commits device.Rounds // group commit of dirty bits
	summing atomic.Bool   // writes keep head.sum up to date; changed under mu
	extents atomic.Int64  // within the volume's size

	// mu guards the fields below. It is held briefly, never across I/O.
	mu          sync.Mutex
	queue       []*record // records with dirty bits to commit
	committed   int       // records committed since the last checkpoint
	isolated    int       // isolated writes since then; see budget.go
	mayHaveSums bool      // the image may have checksums
	uncertain   map[block.ExtentIndex]*uncertainty
	trace       *device.Trace // constant; valid only in a plain image
	witnesses   Witnesses     // for the pages that were uncertain at the open, or nil
	dropped     uint64        // dirty pages that the cache could not store
	// running counts the writes in flight by the period in which they began. A checkpoint that
	// clears aged regions starts the other period.
	running  [2]int
	period   uint8
	capture  *Capture    // in progress, or nil
	excluded grid.Range  // no write starts here; see WithoutWrites
	zeroed   grid.Ranges // zeroed in place, and not written since; see NoteZeroed
	idle     sync.Cond   // broadcast when the last write to an extent ends, or excluded changes
	// tree is replaced when the volume grows; its pointers are set once.
	tree atomic.Pointer[[]atomic.Pointer[node]]
	// completed counts finished writes to the image, from 1: the open counts as one.
	completed atomic.Uint64
	// synced is the value of completed that the last good sync of the image covered.
	synced atomic.Uint64
}

type node [groupsPerNode]group

type group struct {
	// Bit i is set if extent i has a valid record and lies within head.img. Changed only under mu.
	present atomic.Uint64
	kept    atomic.Uint64 // likewise for the extents with that flag
	// live is nil if the records are only in the file, which implies no dirty bits, writes in
	// flight or migrations. Guarded by mu.
	live     *records
	coverage *coverage // nil: like the zero value; guarded by mu
	budget   int32     // regions that may stay marked for one period; guarded by mu
	paid     bool      // the budget has set or kept its bits in this period; guarded by mu
}

type records [slotsPerPage]record

// record is an extent's on-disk record and in-memory state. Guarded by Index.mu.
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
	queued   bool  // in Index.queue
}

// clean reports whether the record can be dropped from memory.
func (r *record) clean() bool {
	return r.Behind|r.Unflushed|r.Stale|r.wanted == 0 && r.Flags&Arriving == 0 && !r.queued && r.busy+r.amending == 0
}

// nodesFor returns the number of tree nodes for size bytes, rounded up to whole extent groups.
func (x *Index) nodesFor(size int64) int {
	extents := x.Geometry.Runs(size) * block.ExtentsPerRun
	return int((extents + groupsPerNode*slotsPerPage - 1) / (groupsPerNode * slotsPerPage))
}

// resize makes room for a volume of size bytes. Called with mu held, or before use.
func (x *Index) resize(size int64) {
	x.extents.Store(x.Geometry.Extents(size))
	n := x.nodesFor(size)
	old := x.tree.Load()
	if old != nil && len(*old) >= n {
		return
	}
	tree := make([]atomic.Pointer[node], n)
	if old != nil {
		for i := range *old {
			tree[i].Store((*old)[i].Load())
		}
	}
	x.tree.Store(&tree)
}

// group returns nil if no extent of e's index group was ever allocated. It needs no lock.
func (x *Index) group(e block.ExtentIndex) *group {
	tree := *x.tree.Load()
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
func (x *Index) makeGroup(e block.ExtentIndex) *group {
	p := &(*x.tree.Load())[e/slotsPerPage/groupsPerNode]
	if p.Load() == nil {
		p.Store(new(node))
	}
	return x.group(e)
}

// Present reports whether e can be read and written. Safe without a lock.
func (x *Index) Present(e block.ExtentIndex) bool {
	g := x.group(e)
	return g != nil && g.present.Load()>>(e%slotsPerPage)&1 != 0
}

// Absent is the first extent of [off, off+length) that is not present; ok if all are.
func (x *Index) Absent(off, length int64) (e block.ExtentIndex, ok bool) {
	last := x.Geometry.Extent(off + length - 1)
	for e = x.Geometry.Extent(off); e <= last; e++ {
		if !x.Present(e) {
			return e, false
		}
	}
	return 0, true
}

// record is e's record if its group is in memory. Called with mu held.
func (x *Index) record(e block.ExtentIndex) *record {
	g := x.group(e)
	if g == nil || g.live == nil {
		return nil
	}
	return &g.live[e%slotsPerPage]
}

// each visits all records in memory, as eachGroup does.
func (x *Index) each(visit func(*record)) {
	x.eachGroup(func(g *group) {
		for i := range g.live {
			visit(&g.live[i])
		}
	})
}

// some reports whether any record in memory matches.
func (x *Index) some(match func(*record) bool) (found bool) {
	x.each(func(r *record) { found = found || match(r) })
	return found
}

// eachGroup visits the index groups that are in memory, in order. It holds mu for one node at a
// time, so that scanning a large volume does not stall writers.
func (x *Index) eachGroup(visit func(*group)) {
	for i := range *x.tree.Load() {
		if n := (*x.tree.Load())[i].Load(); n != nil {
			x.mu.Lock()
			for j := range n {
				if n[j].live != nil {
					visit(&n[j])
				}
			}
			x.mu.Unlock()
		}
	}
}

// presentOutside visits, in order, the records of present extents outside the given extent groups.
// Called with turn held.
func (x *Index) presentOutside(runs runSet, visit func(*record)) error {
	groups := x.nodesFor(x.header.Size) * groupsPerNode
	for k := range groups {
		g := x.group(block.ExtentIndex(k * slotsPerPage))
		if g == nil {
			continue
		}
		here := g.present.Load()
		for run := block.ExtentIndex(k * slotsPerPage).RunOf(); here != 0; run, here = run+1, here>>block.ExtentsPerRun {
			if here&(1<<block.ExtentsPerRun-1) == 0 || runs[run] {
				continue
			}
			if err := x.loadInTurn(run.First()); err != nil {
				return err
			}
			x.mu.Lock()
			for e := run.First(); e < run.First()+block.ExtentsPerRun; e++ {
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
	x.turn.Lock()
	defer x.turn.Unlock()
	return x.loadInTurn(e)
}

func (x *Index) loadInTurn(e block.ExtentIndex) error {
	x.mu.Lock()
	loaded := x.record(e) != nil
	x.mu.Unlock()
	if loaded {
		return nil
	}
	k := int64(e / slotsPerPage)
	pages := make([]byte, GroupSize)
	if err := x.read(pages, GroupOffset(k)); err != nil {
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
			_, stored := x.coverageOf(r.Extent)
			x.setCoverage(r.Extent, true, stored)
		}
	}
	return nil
}
