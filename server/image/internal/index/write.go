package index

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
)

// rewrite changes both slots of the extents' records, durably. Called with turn held.
func (x *Index) rewrite(extents []block.ExtentIndex, change func(*Slot)) error {
	if len(extents) == 0 {
		return nil
	}
	slots := make([]Slot, len(extents))
	for n, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return x.disk.FailUnlessFull(err)
		}
		x.mu.Lock()
		slots[n] = x.record(e).Slot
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
// but never makes one present. Spare bits become ordinary ones, because the change may rely on
// them.
func (x *Index) rewritten(slots []Slot) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, s := range slots {
		r := x.record(s.Extent)
		if r.Slot, r.spare, r.damaged = s, 0, false; s.Flags&Present == 0 {
			group, bit := x.group(s.Extent), uint64(1)<<(s.Extent%slotsPerPage)
			if s.Flags&Kept == 0 {
				group.kept.And(^bit)
			} else if x.Present(s.Extent) {
				group.kept.Or(bit) // first, so that snapshots never miss the extent
			}
			group.present.And(^bit)
		}
	}
}

// deallocate removes those of the extents that were never written. It clears page B first: if a
// power cut damaged page A, an old record in B would count as written. Called with turn held.
func (x *Index) deallocate(extents []block.ExtentIndex) error {
	var slots []Slot
	for _, e := range extents {
		if err := x.loadInTurn(e); err != nil {
			return x.disk.FailUnlessFull(err)
		}
		x.mu.Lock()
		if r := x.record(e); r.Flags&(Present|Written) == Present {
			slots = append(slots, Slot{Extent: e, Counter: r.Counter | 1})
		}
		x.mu.Unlock()
	}
	if len(slots) == 0 {
		return nil
	}
	for range 2 {
		for i := range slots {
			slots[i].Counter++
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
func (x *Index) giveUpTruncated() error {
	err := x.rewrite(x.truncated, func(s *Slot) {
		s.Flags &^= Present | Kept | Summed | Suspect
		s.Behind, s.Unflushed, s.Stale, s.Paged = 0, 0, 0, 0
	})
	if err == nil {
		x.truncated = nil
	}
	return err
}

// writeBoth writes both slots of the records, one page after the other, so that a power cut can
// damage only one. Called with turn held.
func (x *Index) writeBoth(slots []Slot) error {
	for i := range slots {
		slots[i].toPageA()
	}
	if err := x.writeSlots(slots); err != nil {
		return err
	}
	for i := range slots {
		slots[i].Counter++
	}
	return x.writeSlots(slots)
}

// writeSlots writes the slots and syncs the file. Called with turn held.
func (x *Index) writeSlots(slots []Slot) error {
	if err := x.disk.Fault.Hit(faultpoint.DiskRecord, x.name); err != nil {
		return x.disk.FailUnlessFull(err)
	}
	for len(slots) > 0 {
		n := adjacent(slots)
		x.encoded = slices.Grow(x.encoded[:0], n*SlotSize)[:n*SlotSize]
		for i := range n {
			slots[i].encode(x.encoded[i*SlotSize:])
		}
		if _, err := x.file.WriteAt(x.encoded, slots[0].Offset()); err != nil {
			return x.disk.FailUnlessFull(err)
		}
		slots = slots[n:]
	}
	return x.disk.Queue.RunIndex(x.sync)
}

// adjacent returns the number of leading slots that follow each other in one page.
func adjacent(slots []Slot) int {
	n := 1
	for n < len(slots) && slots[n].Offset() == slots[n-1].Offset()+SlotSize && slots[n].Offset()%PageSize != 0 {
		n++
	}
	return n
}

func (x *Index) sync() error {
	x.disk.RecordSyncs.Add(1)
	if err := x.file.Datasync(); err != nil {
		return x.disk.SyncFailed(err)
	}
	return nil
}

// writeHeader replaces the header, durably. Called with turn held.
func (x *Index) writeHeader(h Header) error {
	h.Counter, h.Pairing = x.header.Counter+1, x.keeper.PairingFor(h)
	if err := x.disk.Fault.Hit(faultpoint.DiskRecord, x.name); err != nil {
		return x.disk.FailUnlessFull(err)
	}
	if _, err := x.file.WriteAt(h.Encode(), h.Offset()); err != nil {
		return x.disk.FailUnlessFull(err)
	}
	if err := x.sync(); err != nil {
		return err
	}
	x.header, x.olderLink = h, x.header.Link
	x.mu.Lock()
	defer x.mu.Unlock()
	x.trace.NoteHeader(h.Counter)
	return nil
}
