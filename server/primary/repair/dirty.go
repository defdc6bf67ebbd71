package repair

import "github.com/gabion-storage/gabion/internal/block"

// MergeDirtyBits merges two lists that are sorted by extent.
func MergeDirtyBits(a, b []block.DirtyExtent) []block.DirtyExtent {
	if len(a) == 0 {
		return b
	}
	out := make([]block.DirtyExtent, 0, len(a)+len(b))
	for len(a) > 0 && len(b) > 0 {
		switch {
		case a[0].Extent < b[0].Extent:
			out, a = append(out, a[0]), a[1:]
		case a[0].Extent > b[0].Extent:
			out, b = append(out, b[0]), b[1:]
		default:
			out = append(out, block.DirtyExtent{Extent: a[0].Extent, Regions: a[0].Regions | b[0].Regions})
			a, b = a[1:], b[1:]
		}
	}
	return append(append(out, a...), b...)
}
