package sums

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
)

// Resume stores the checksums that a killed process had in memory, and leaves only the blocks that it
// was writing uncertain. No page may be cached. A page that a full disk refuses stays uncertain.
func (s *Sums) Resume(r *device.Remains) error {
	for _, number := range s.coverage.AdoptRemains(r) {
		if err := s.resumePage(r, number); unlessFull(err) != nil {
			return err
		}
	}
	return unlessFull(s.Sync()) // a power cut must not bring back a verdict that the process had ended
}

func unlessFull(err error) error {
	if errors.Is(err, block.ErrNoSpace) {
		return nil
	}
	return err
}

func (s *Sums) resumePage(r *device.Remains, number int64) error {
	start, end := s.Layout.Span(number)
	slot, writing := r.Page(number), r.Writing.Overlapping(grid.Range{Off: start, End: end})
	if slot == nil && len(writing) == 0 {
		s.coverage.MarkCurrent(number)
		return nil
	}
	p, o := new(StoredPage), s.coverage.Origin(number)
	switch {
	case slot != nil:
		*p = slot.Data
	case o.Stored:
		if err := s.readStored(p, number); err != nil {
			return err
		}
		p.Salvage(number, Interrupted)
	default:
		p.Reset(BlankState(o.Legacy))
	}
	p.distrustWithin(writing, s.Layout, number, index.Everywhere, o.Witnesses)
	return s.write(number, p)
}
