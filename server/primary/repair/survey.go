package repair

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// surveyEntries limits the descriptors that a survey asks for at a time.
const surveyEntries = 4096

// FindData carries out a Survey on one replica. It relies on Replica.Status, which reports a hole only
// where the checksums expect zeros. After an error, the rest of the range counts as data: the repairs
// that visit it deal with the cause.
func FindData(ctx context.Context, a core.Survey, g block.Generation, m replicaio.Replica) (data core.Regions) {
	first, region, end := a.Geometry.Extent(a.Offset), a.Geometry.RegionSize(), a.Offset+a.Length
	add := func(from, to int64) {
		for x := a.Geometry.Extent(from); x <= a.Geometry.Extent(to-1); x++ {
			data[x-first] |= a.Geometry.Regions(x, from, to-from)
		}
	}
	if r := a.Relation(); r != nil && (r.Selected != nil || r.Purpose == core.ForHeir) {
		for n, set := range r.Selected {
			off := a.Offset + int64(n)*block.MaxFill
			for start, stop := range set.Spans(block.MaxFill) { // as one step
				add(off+start, off+stop)
			}
		}
		return data
	}
	var list []block.Status
	for off := a.Offset; off < end; {
		var err error
		if list, err = m.Status(list[:0], off, end-off, surveyEntries); err != nil || len(list) == 0 {
			add(off, end)
			break
		}
		for _, s := range list {
			if s.Length <= 0 || s.Length > end-off {
				add(a.Offset, end)
				return data
			}
			if !s.Hole {
				add(off, off+s.Length)
			}
			off += s.Length
		}
		if !list[len(list)-1].Hole { // the rest of that region makes no difference
			off = (off + region - 1) / region * region
		}
	}
	if !a.Dirty {
		return data
	}
	dirtyBits, err := m.DirtyExtents(ctx, g)
	if err != nil {
		add(a.Offset, end)
	}
	for _, d := range dirtyBits {
		if d.Extent.GroupOf() == first.GroupOf() {
			data[d.Extent-first] |= d.Regions
		}
	}
	return data
}
