package image

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// groupsPerNode makes a node cover 8192 extents: 512 GiB of a volume with
// extents of 64 MiB, in 2 KiB of memory.
const groupsPerNode = 128

// index is head.idx in memory. Which extents are present is a bit each, read
// without a lock; records are kept only for groups with marks, running writes
// or runs on the move, so an idle volume costs next to nothing.
//
// Locks, in order: turn, then mu.
type index struct {
	file     vfs.File
	geometry block.Geometry
	failed   func(error) error // judges a failed write or sync of the file: ErrNoSpace goes on, the rest ends the instance
	doubt    func(error)       // remembers a failed read
	inject   func() error      // fault point disk.record
	admit    *syncQueue        // the disk's
	syncs    *atomic.Uint64    // counts syncs of the file

	// turn is held across every write to the file.
	turn   turn
	header header // guarded by turn
	// truncated are the extents whose records say present, but which lay behind the
	// end of head.img when it was opened. Guarded by turn.
	truncated []block.ExtentIndex

	commits rounds // shared commits of marks

	// mu is held for moments, never across I/O, and guards what follows.
	mu    sync.Mutex
	queue []*record // have wanted marks
	// making is the cut under way, which is owed regions before they change; nil: none.
	making *cut
	idle   sync.Cond // broadcast when the last write on an extent ends that is not present any more
	// tree is replaced when the volume grows; its pointers are set once.
	tree atomic.Pointer[[]atomic.Pointer[node]]
	// completed counts finished writes to the image, from 1: the open counts as one.
	completed atomic.Uint64
	// synced is the value of completed that the last good sync of the image covered.
	synced atomic.Uint64
}

type node [groupsPerNode]group

type group struct {
	// Bit i: extent i of the group has a good record and a file behind it. Changed only under mu.
	present atomic.Uint64
	// nil: no marks, no running writes, nothing on the move; the records are in the file. Guarded by mu.
	live *records
}

type records [slotsPerPage]record

// record is an extent's record and what runs on it; guarded by index.mu.
type record struct {
	slot // as it is on disk, except that marks being cleared are gone already

	damaged bool           // neither slot on disk is good
	wanted  uint64         // marks asked for that are not durable yet
	queued  bool           // in index.queue
	busy    int32          // writes running on the extent
	seq     block.Sequence // the newest write in the sealed generation
	tick    uint64         // index.completed when the last write finished
}

// clean: the record needs no place in memory.
func (r *record) clean() bool {
	return r.behind|r.unflushed|r.wanted == 0 && r.flags&arriving == 0 && !r.queued && r.busy == 0
}

// nodesFor is how many nodes a volume of size bytes needs, whole runs counted.
func (x *index) nodesFor(size int64) int {
	extents := x.geometry.Runs(size) * block.ExtentsPerRun
	return int((extents + groupsPerNode*slotsPerPage - 1) / (groupsPerNode * slotsPerPage))
}

// resize makes room for a volume of size bytes. Called with mu held, or before use.
func (x *index) resize(size int64) {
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
func (x *index) group(e block.ExtentIndex) *group {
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

// makeGroup is group that is never nil; e is in the tree. Called with mu held, or before use.
func (x *index) makeGroup(e block.ExtentIndex) *group {
	p := &(*x.tree.Load())[e/slotsPerPage/groupsPerNode]
	if p.Load() == nil {
		p.Store(new(node))
	}
	return x.group(e)
}

// present reports whether e can be read and written. Safe without a lock.
func (x *index) present(e block.ExtentIndex) bool {
	g := x.group(e)
	return g != nil && g.present.Load()>>(e%slotsPerPage)&1 != 0
}

// absent is the first extent of [off, off+length) that is not present; ok if all are.
func (x *index) absent(off, length int64) (e block.ExtentIndex, ok bool) {
	last := x.geometry.Extent(off + length - 1)
	for e = x.geometry.Extent(off); e <= last; e++ {
		if !x.present(e) {
			return e, false
		}
	}
	return 0, true
}

// record is e's record if its group is in memory. Called with mu held.
func (x *index) record(e block.ExtentIndex) *record {
	g := x.group(e)
	if g == nil || g.live == nil {
		return nil
	}
	return &g.live[e%slotsPerPage]
}

// each visits all records in memory, as eachGroup does.
func (x *index) each(visit func(*record)) {
	x.eachGroup(func(g *group) {
		for i := range g.live {
			visit(&g.live[i])
		}
	})
}

// eachGroup visits all groups that are in memory, in order. It takes mu for a
// node at a time: writers do not wait for a large volume.
func (x *index) eachGroup(visit func(*group)) {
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

// writtenOutside visits, in order, the records of extents that are present, were
// written, and belong to none of the runs. Called in turn.
func (x *index) writtenOutside(runs runSet, visit func(*record)) error {
	groups := x.nodesFor(x.header.size) * groupsPerNode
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
				if r := x.record(e); x.present(e) && r.flags&written != 0 {
					visit(r)
				}
			}
			x.mu.Unlock()
		}
	}
	return nil
}

// load brings the records of e's group into memory.
func (x *index) load(e block.ExtentIndex) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	return x.loadInTurn(e)
}

func (x *index) loadInTurn(e block.ExtentIndex) error {
	x.mu.Lock()
	loaded := x.record(e) != nil
	x.mu.Unlock()
	if loaded {
		return nil
	}
	k := int64(e / slotsPerPage)
	pages := make([]byte, groupSize)
	if err := x.read(pages, groupOffset(k)); err != nil {
		return err
	}
	live, err := x.decodeGroup(pages, k)
	if err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.makeGroup(e).live = live
	return nil
}

// read fills p with whole pairs of pages. One that the device cannot read, as a
// hard disk's after a torn write, counts as damaged. ErrIO: both of a pair are.
func (x *index) read(p []byte, off int64) error {
	err := readUpTo(x.file, p, off)
	if !errors.Is(err, block.ErrIO) {
		return err
	}
	x.doubt(err)
	unreadable := int64(-1)
	for ; len(p) > 0; p, off = p[pageSize:], off+pageSize {
		err := readUpTo(x.file, p[:pageSize], off)
		switch {
		case err == nil:
		case !errors.Is(err, block.ErrIO), unreadable == off/groupSize:
			return err
		default:
			unreadable = off / groupSize
			copy(p, damagedPage)
		}
	}
	return nil
}

var damagedPage = bytes.Repeat([]byte{0xff}, pageSize)

// readUpTo fills p with zeros behind the end of the file: a head.idx that was cut short has no records there.
func readUpTo(f vfs.File, p []byte, off int64) error {
	n, err := f.ReadAt(p, off)
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	clear(p[n:])
	return nil
}

// decodeGroup decodes the records in the pages of group k. Damaged slots are rewritten, because the
// next write may damage the remaining good one.
func (x *index) decodeGroup(pages []byte, k int64) (*records, error) {
	live, tick := new(records), x.completed.Load()
	for i := range live {
		e := block.ExtentIndex(k*slotsPerPage + int64(i))
		s, state := decodeRecord(pages[i*slotSize:], pages[pageSize+i*slotSize:], e)
		live[i] = record{slot: s, damaged: state == damaged, tick: tick}
	}
	for page := range int64(2) {
		if err := x.heal(live, pages[page*pageSize:][:pageSize], groupOffset(k)+page*pageSize); err != nil {
			return nil, err
		}
	}
	return live, nil
}

// heal replaces the damaged slots of a page by what the records say. Lost records stay as they are.
// The page is written as a whole: for a part of it the kernel would have to read it.
func (x *index) heal(live *records, page []byte, off int64) error {
	healed := false
	for i := range live {
		r, p := &live[i], page[i*slotSize:][:slotSize]
		if _, state := decodeSlot(p, r.extent, int(off/pageSize%2)); state != damaged || r.damaged {
			continue
		}
		healed = true
		if r.counter == 0 { // never allocated
			clear(p)
			continue
		}
		r.counter++ // from the page of the good one to this
		r.encode(p)
	}
	if !healed {
		return nil
	}
	if _, err := x.file.WriteAt(page, off); err != nil {
		return x.failed(err)
	}
	return x.sync()
}

// scan is what opening reads: every part of the file that holds anything.
// fileSize is head.img's: an extent behind it is not present.
func (x *index) scan(fileSize int64) (damage int, err error) {
	const chunk = 32 * groupSize
	groups := int64(x.nodesFor(x.header.size)) * groupsPerNode
	var buf []byte
	for k := int64(0); k < groups; {
		at, err := x.file.SeekData(groupOffset(k))
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return damage, err
		}
		if buf == nil {
			buf = make([]byte, chunk)
		}
		k = max(k, (at-headerSize)/groupSize)
		err = x.read(buf, groupOffset(k))
		if errors.Is(err, block.ErrIO) { // not the whole disk: the header was read
			err = fmt.Errorf("%w: %v", block.ErrCorrupt, err)
		}
		if err != nil {
			return damage, err
		}
		for i := 0; i < len(buf) && k < groups; i += groupSize {
			n, err := x.adopt(buf[i:i+groupSize], k, fileSize)
			if err != nil {
				return damage, err
			}
			damage += n
			k++
		}
	}
	return damage, nil
}

// adopt takes over one group as scan read it, and counts damaged records.
func (x *index) adopt(pages []byte, k, fileSize int64) (damage int, err error) {
	if bytes.Count(pages, []byte{0}) == len(pages) {
		return 0, nil
	}
	live, err := x.decodeGroup(pages, k)
	if err != nil {
		return 0, err
	}
	g := x.makeGroup(block.ExtentIndex(k * slotsPerPage))
	clean := true
	for i := range live {
		r := &live[i]
		clean = clean && r.clean()
		if r.damaged {
			damage++
		}
		switch {
		case r.flags&present == 0:
		case min(x.header.size, (int64(r.extent)+1)*x.geometry.ExtentSize) <= fileSize:
			g.present.Store(g.present.Load() | 1<<i)
		default:
			x.truncated = append(x.truncated, r.extent)
		}
	}
	if !clean {
		g.live = live
	}
	return damage, nil
}

// rewrite changes both slots of the extents' records, durably. Called in turn.
func (x *index) rewrite(extents []block.ExtentIndex, change func(*slot)) error {
	if len(extents) == 0 {
		return nil
	}
	slots := make([]slot, len(extents))
	for n, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return x.failed(err)
		}
		x.mu.Lock()
		slots[n] = x.record(e).slot
		x.mu.Unlock()
		change(&slots[n])
	}
	if err := x.writeBoth(slots); err != nil {
		return err
	}
	x.rewritten(slots)
	return nil
}

// rewritten takes over records that were written to both pages. An extent may end by that, but none begins.
func (x *index) rewritten(slots []slot) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, s := range slots {
		r := x.record(s.extent)
		if r.slot, r.damaged = s, false; s.flags&present == 0 {
			group := x.group(s.extent)
			group.present.Store(group.present.Load() &^ (1 << (s.extent % slotsPerPage)))
		}
	}
}

// deallocate removes those of the extents that were never written. It clears page B first: if a
// power cut damaged page A, an old record in B would count as written. Called with turn held.
func (x *index) deallocate(extents []block.ExtentIndex) error {
	var slots []slot
	for _, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return x.failed(err)
		}
		x.mu.Lock()
		if r := x.record(e); r.flags&(present|written) == present {
			slots = append(slots, slot{extent: e, counter: r.counter | 1})
		}
		x.mu.Unlock()
	}
	if len(slots) == 0 {
		return nil
	}
	for range 2 {
		for i := range slots {
			slots[i].counter++
		}
		if err := x.writeSlots(slots); err != nil {
			return err
		}
	}
	x.rewritten(slots)
	return nil
}

// giveUpTruncated records that the truncated extents are lost, before head.img grows over
// them: the next open would take zeros for their data. Called in turn.
func (x *index) giveUpTruncated() error {
	err := x.rewrite(x.truncated, func(s *slot) {
		s.flags &^= present
		s.behind, s.unflushed = 0, 0
	})
	if err == nil {
		x.truncated = nil
	}
	return err
}

// writeBoth writes both slots of records, one page after the other: a power cut
// damages only what is being written. Called in turn.
func (x *index) writeBoth(slots []slot) error {
	for i := range slots {
		slots[i].toPageA()
	}
	if err := x.writeSlots(slots); err != nil {
		return err
	}
	for i := range slots {
		slots[i].counter++
	}
	return x.writeSlots(slots)
}

// writeSlots writes records to their places and syncs the file. Called in turn.
func (x *index) writeSlots(slots []slot) error {
	if err := x.inject(); err != nil {
		return x.failed(err)
	}
	var p [slotSize]byte
	for i := range slots {
		slots[i].encode(p[:])
		if _, err := x.file.WriteAt(p[:], slots[i].offset()); err != nil {
			return x.failed(err)
		}
	}
	return x.admit.run(x.admit.index, x.sync)
}

func (x *index) sync() error {
	x.syncs.Add(1)
	if err := x.file.Datasync(); err != nil {
		return x.failed(fmt.Errorf("%w: %w", errSync, err))
	}
	return nil
}

// writeHeader replaces the header, durably. Called in turn.
func (x *index) writeHeader(h header) error {
	h.counter = x.header.counter + 1
	if err := x.inject(); err != nil {
		return x.failed(err)
	}
	if _, err := x.file.WriteAt(h.encode(), h.offset()); err != nil {
		return x.failed(err)
	}
	if err := x.sync(); err != nil {
		return err
	}
	x.header = h
	return nil
}
