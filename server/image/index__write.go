package image

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
)

// rewrite changes both slots of the extents' records, durably. Called with turn held.
func (x *index) rewrite(extents []block.ExtentIndex, change func(*slot)) error {
	if len(extents) == 0 {
		return nil
	}
	slots := make([]slot, len(extents))
	for n, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return x.disk.failUnlessFull(err)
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

// rewritten updates memory with records that were written to both pages. It can remove an extent,
// but never makes one present. Spare bits become ordinary ones, because the change may rely on them.
func (x *index) rewritten(slots []slot) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, s := range slots {
		r := x.record(s.extent)
		if r.slot, r.spare, r.damaged = s, 0, false; s.flags&present == 0 {
			group, bit := x.group(s.extent), uint64(1)<<(s.extent%slotsPerPage)
			if s.flags&kept == 0 {
				group.kept.And(^bit)
			} else if x.present(s.extent) {
				group.kept.Or(bit) // first, so that snapshots never miss the extent
			}
			group.present.And(^bit)
		}
	}
}

// deallocate removes those of the extents that were never written. It clears page B first: if a
// power cut damaged page A, an old record in B would count as written. Called with turn held.
func (x *index) deallocate(extents []block.ExtentIndex) error {
	var slots []slot
	for _, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return x.disk.failUnlessFull(err)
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

// giveUpTruncated records the truncated extents as lost before head.img grows over them. Otherwise
// the next open would mistake the zeros for their data. Called with turn held.
func (x *index) giveUpTruncated() error {
	err := x.rewrite(x.truncated, func(s *slot) {
		s.flags &^= present | kept | summed | suspect
		s.behind, s.unflushed, s.stale, s.paged = 0, 0, 0, 0
	})
	if err == nil {
		x.truncated = nil
	}
	return err
}

// writeBoth writes both slots of the records, one page after the other, so that a power cut can
// damage only one. Called with turn held.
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

// writeSlots writes the slots and syncs the file. Called with turn held.
func (x *index) writeSlots(slots []slot) error {
	if err := x.disk.fault.Hit(faultpoint.DiskRecord, x.name); err != nil {
		return x.disk.failUnlessFull(err)
	}
	for len(slots) > 0 {
		n := adjacent(slots)
		x.encoded = slices.Grow(x.encoded[:0], n*slotSize)[:n*slotSize]
		for i := range n {
			slots[i].encode(x.encoded[i*slotSize:])
		}
		if _, err := x.file.WriteAt(x.encoded, slots[0].offset()); err != nil {
			return x.disk.failUnlessFull(err)
		}
		slots = slots[n:]
	}
	return x.disk.queue.runIndex(x.sync)
}

// adjacent returns the number of leading slots that follow each other in one page.
func adjacent(slots []slot) int {
	n := 1
	for n < len(slots) && slots[n].offset() == slots[n-1].offset()+slotSize && slots[n].offset()%pageSize != 0 {
		n++
	}
	return n
}

func (x *index) sync() error {
	x.disk.recordSyncs.Add(1)
	if err := x.file.Datasync(); err != nil {
		return x.disk.syncFailed(err)
	}
	return nil
}

// writeHeader replaces the header, durably. Called with turn held.
func (x *index) writeHeader(h header) error {
	h.counter, h.pairing = x.header.counter+1, x.keeper.pairingFor(h)
	if err := x.disk.fault.Hit(faultpoint.DiskRecord, x.name); err != nil {
		return x.disk.failUnlessFull(err)
	}
	if _, err := x.file.WriteAt(h.encode(), h.offset()); err != nil {
		return x.disk.failUnlessFull(err)
	}
	if err := x.sync(); err != nil {
		return err
	}
	x.header, x.olderLink = h, x.header.link
	return nil
}
