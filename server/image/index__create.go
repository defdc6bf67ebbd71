package image

import (
	"iter"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file writes the index of a new image.

// writeNewHeader writes both header slots.
func writeNewHeader(f vfs.File, h header) error { return writeAll(f, h.pages()) }

// writeNewRecords writes both slots of records, which must be in ascending order.
func writeNewRecords(f vfs.File, records iter.Seq2[slot, error]) error {
	pages, k := make([]byte, groupSize), int64(-1)
	flush := func() (err error) {
		if k >= 0 {
			_, err = f.WriteAt(pages, groupOffset(k))
		}
		clear(pages)
		return err
	}
	for s, err := range records {
		if next := int64(s.extent / slotsPerPage); err == nil && next != k {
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
func encodeNewRecord(pages []byte, s slot) {
	for s.counter = 1; s.counter <= 2; s.counter++ {
		s.encode(pages[s.offset()%groupSize:])
	}
}

// renewRecords writes the records that a closed image holds within size bytes into a new index, as renew
// changes them. It reads them from old, which is the image's file.
func (x *index) renewRecords(f, old vfs.File, size int64, renew func(slot) slot) error {
	before, pages := make([]byte, groupSize), make([]byte, groupSize)
	end := block.RunIndex(x.geometry.Runs(size)).First()
	for first := block.ExtentIndex(0); first < end; first += slotsPerPage {
		if g := x.group(first); g == nil || g.present.Load()|g.kept.Load() == 0 {
			continue
		}
		off := groupOffset(int64(first / slotsPerPage))
		if err := readUpTo(old, before, off); err != nil {
			return err
		}
		clear(pages)
		for e := first; e < min(end, first+slotsPerPage); e++ {
			at := (e - first) * slotSize
			if s, state := decodeRecord(before[at:], before[pageSize+at:], e); state == good && x.holds(e) {
				encodeNewRecord(pages, renew(s))
			}
		}
		if _, err := f.WriteAt(pages, off); err != nil {
			return err
		}
	}
	return nil
}
