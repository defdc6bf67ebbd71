package upkeep

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/internal/usage"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file reads a base's files for a chainSurvey, whether its Image is open or not.

// surveyExtents bounds the file's extents in one step, and the volume's extents that they span.
const surveyExtents = 128

// live returns the parts of the base's data that are not only there for snapshots.
func (s *chainSurvey) live(data grid.Ranges) (grid.Ranges, error) {
	h := s.history
	if s.base == h.Retired.Dir || len(data) == 0 {
		return nil, nil
	}
	var left grid.Ranges
	err := index.Peek(h.Disk, h.ID.Source, func(x *index.Reader) {
		g := h.Disk.Geometry
		for e := g.Extent(data[0].Off); e <= g.Extent(data[len(data)-1].End-1); e++ {
			if x.Record(e).Flags&index.Kept != 0 {
				left.Add(x.RangeOf(e))
			}
		}
	})
	return data.Without(left), err
}

// baseMap is a part of the extent map of a base, which is complete up to end.
type baseMap struct {
	extents []vfs.Extent
	data    grid.Ranges
	end     int64
}

// readBase holds no lock while it reads the map, like ImageExtents.
func (s *chainSurvey) readBase(off int64) (baseMap, error) {
	d, m := s.history.Disk, baseMap{end: usage.End}
	if s.base == "" {
		return m, nil
	}
	f, err := datafile.OpenForInspection(d, s.base)
	if err != nil {
		return m, err
	}
	defer f.Close()
	found := make([]vfs.Extent, surveyExtents)
	n, err := f.Extents(found, off)
	if errors.Is(err, block.ErrUnsupported) {
		n, err = datafile.SeekExtents(f, found, off)
	}
	if err != nil || n == 0 {
		return m, err
	}
	m.extents = found[:n]
	m.end = min(m.end, found[n-1].Offset+found[n-1].Length, found[0].Offset+surveyExtents*d.Geometry.ExtentSize)
	for _, e := range m.extents {
		m.data.Add(grid.Range{Off: e.Offset, End: min(m.end, e.Offset+e.Length)})
	}
	return m, nil
}

// withoutBlank returns the parts of a base's data that are not blank. It opens the image only if
// that is preallocated.
func (s *chainSurvey) withoutBlank(data grid.Ranges) grid.Ranges {
	d, source := s.history.Disk, s.history.ID.Source
	if len(data) == 0 || s.base != source.String() { // a retired base frees its blank ranges
		return data
	}
	if desc, err := d.Inspect(s.base, volume.ReadDescription); err != nil || !desc.Preallocated() {
		return data
	}
	return data.Without(s.blankIn(source, data.Bounds()))
}
