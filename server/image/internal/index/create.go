package index

import (
	"iter"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file writes the index of a new image.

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
