package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/internal/usage"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file reads a base's files for a chainSurvey, whether its Image is open or not.

// surveyExtents bounds the file's extents in one step, and the volume's extents that they span.
const surveyExtents = 128

// live returns the parts of the base's data that are not only there for snapshots.
func (s *chainSurvey) live(data grid.Ranges) (grid.Ranges, error) {
	h := s.history
	if s.base == h.retired.dir || len(data) == 0 {
		return nil, nil
	}
	var left grid.Ranges
	err := peekIndex(h.disk, h.id.source, func(x *indexReader) {
		g := h.disk.geometry
		for e := g.Extent(data[0].Off); e <= g.Extent(data[len(data)-1].End-1); e++ {
			if x.record(e).flags&kept != 0 {
				left.Add(x.rangeOf(e))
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
	d, m := s.history.disk, baseMap{end: usage.End}
	if s.base == "" {
		return m, nil
	}
	f, err := openForInspection(d, s.base)
	if err != nil {
		return m, err
	}
	defer f.Close()
	found := make([]vfs.Extent, surveyExtents)
	n, err := readExtents(f, found, off)
	if errors.Is(err, block.ErrUnsupported) {
		n, err = seekExtents(f, found, off)
	}
	if err != nil || n == 0 {
		return m, err
	}
	m.extents = found[:n]
	m.end = min(m.end, found[n-1].Offset+found[n-1].Length, found[0].Offset+surveyExtents*d.geometry.ExtentSize)
	for _, e := range m.extents {
		m.data.Add(grid.Range{Off: e.Offset, End: min(m.end, e.Offset+e.Length)})
	}
	return m, nil
}

// withoutBlank returns the parts of a base's data that are not blank. It opens the image only if that
// is preallocated.
func (s *chainSurvey) withoutBlank(data grid.Ranges) grid.Ranges {
	d, source := s.history.disk, s.history.id.source
	if len(data) == 0 || s.base != source.String() { // a retired base frees its blank ranges
		return data
	}
	var desc description
	err := d.inspect(s.base, func(dir vfs.Dir) (err error) {
		desc, err = readDescription(dir)
		return err
	})
	if err != nil || !desc.preallocated() {
		return data
	}
	return data.Without(s.blankIn(source, data.Bounds()))
}
