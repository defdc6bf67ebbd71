package index

import (
	"fmt"
	"iter"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
)

// file is the open head.idx.
type file struct {
	raw  vfs.File
	disk *device.Device
	name string // of the image's directory

	turn    device.Turn // held across every write
	encoded []byte      // keeps a commit from allocating; guarded by turn
}

// harden syncs the index before it is read. A killed process may have left unsynced records, and
// the image assumes that all records it reads are durable.
func (f *file) harden() error {
	if err := f.raw.Datasync(); err != nil {
		return f.disk.FailUnlessFull(fmt.Errorf("%s: %w: %w", FileName, device.ErrSync, err))
	}
	if !f.disk.CacheUntrusted() {
		return nil
	}
	return f.raw.Evict()
}

func (f *file) read(p []byte, off int64) error {
	return readPages(f.raw, p, off, f.disk.NoteReadError)
}

// heal rewrites a page's damaged slots from the decoded records, leaving lost records unchanged. It
// writes the whole page, because a partial write would make the kernel read it.
func (f *file) heal(live *records, page []byte, off int64) error {
	healed := false
	for i := range live {
		r, p := &live[i], page[i*slotSize:][:slotSize]
		if _, state := decodeSlot(p, r.Extent, int(off/PageSize%2)); state != damaged || r.damaged {
			continue
		}
		healed = true
		if r.Counter == 0 { // never allocated
			clear(p)
			continue
		}
		r.Counter++ // switches from the valid slot's page to this one
		r.encode(p)
	}
	if !healed {
		return nil
	}
	if _, err := f.raw.WriteAt(page, off); err != nil {
		return f.disk.FailUnlessFull(err)
	}
	return f.sync()
}

// writeBoth writes both slots of the records, one page after the other, so that a power cut can
// damage only one. Called with turn held.
func (f *file) writeBoth(slots []Slot) error {
	for i := range slots {
		slots[i].toPageA()
	}
	if err := f.writeSlots(slots); err != nil {
		return err
	}
	for i := range slots {
		slots[i].Counter++
	}
	return f.writeSlots(slots)
}

// writeSlots writes the slots and syncs the file. Called with turn held.
func (f *file) writeSlots(slots []Slot) error {
	if err := f.disk.Fault.Hit(faultpoint.DiskRecord, f.name); err != nil {
		return f.disk.FailUnlessFull(err)
	}
	for len(slots) > 0 {
		n := adjacent(slots)
		f.encoded = slices.Grow(f.encoded[:0], n*slotSize)[:n*slotSize]
		for i := range n {
			slots[i].encode(f.encoded[i*slotSize:])
		}
		if _, err := f.raw.WriteAt(f.encoded, slots[0].Offset()); err != nil {
			return f.disk.FailUnlessFull(err)
		}
		slots = slots[n:]
	}
	return f.disk.SyncIndex(f.sync)
}

// adjacent returns the number of leading slots that follow each other in one page.
func adjacent(slots []Slot) int {
	n := 1
	for n < len(slots) && slots[n].Offset() == slots[n-1].Offset()+slotSize && slots[n].Offset()%PageSize != 0 {
		n++
	}
	return n
}

func (f *file) sync() error {
	f.disk.RecordSyncs.Add(1)
	if err := f.raw.Datasync(); err != nil {
		return f.disk.SyncFailed(err)
	}
	return nil
}

// mustPersist ends the instance after any error, because memory is already ahead of the file.
func (f *file) mustPersist(err error) error {
	if err == nil {
		return nil
	}
	return f.disk.SyncFailed(err)
}

// The following writes the index of a new image.

// WriteNewHeader writes both header slots.
func WriteNewHeader(f vfs.File, h Header) error { return device.WriteAll(f, h.pages()) }

// WriteNewRecords writes both slots of records, which must be in ascending order.
func WriteNewRecords(f vfs.File, records iter.Seq2[Slot, error]) error {
	pages, k := make([]byte, groupSize), int64(-1)
	flush := func() (err error) {
		if k >= 0 {
			_, err = f.WriteAt(pages, groupOffset(k))
		}
		clear(pages)
		return err
	}
	for s, err := range records {
		if next := int64(s.Extent / slotsPerPage); err == nil && next != k {
			err = flush()
			k = next
		}
		if err != nil {
			return err
		}
		encodeNewRecord(pages, s)
	}
	return flush()
}

// encodeNewRecord puts a record into both pages of its index group.
func encodeNewRecord(pages []byte, s Slot) {
	for s.Counter = 1; s.Counter <= 2; s.Counter++ {
		s.encode(pages[s.Offset()%groupSize:])
	}
}

// RenewRecords writes the records that a closed image holds within size bytes into a new index, as
// renew changes them. It reads them from old, which is the image's file.
func (x *Index) RenewRecords(f, old vfs.File, size int64, renew func(Slot) Slot) error {
	before, pages := make([]byte, groupSize), make([]byte, groupSize)
	end := block.GroupIndex(x.Geometry.ExtentGroups(size)).First()
	for first := block.ExtentIndex(0); first < end; first += slotsPerPage {
		if g := x.group(first); g == nil || g.present.Load()|g.kept.Load() == 0 {
			continue
		}
		off := groupOffset(int64(first / slotsPerPage))
		if err := device.ReadUpTo(old, before, off); err != nil {
			return err
		}
		clear(pages)
		for e := first; e < min(end, first+slotsPerPage); e++ {
			at := (e - first) * slotSize
			if s, state := decodeRecord(before[at:], before[PageSize+at:], e); state == good && x.Holds(e) {
				encodeNewRecord(pages, renew(s))
			}
		}
		if _, err := f.WriteAt(pages, off); err != nil {
			return err
		}
	}
	return nil
}
