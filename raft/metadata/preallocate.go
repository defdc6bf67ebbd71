package metadata

import "github.com/gabion-storage/gabion/raft/metapb"

func usesPreallocation(c *metapb.Command) bool {
	return namesPreallocation(c.GetCreateVolume().GetPolicy()) || namesPreallocation(c.GetSetPolicy().GetChanges())
}

func namesPreallocation(p *metapb.Policy) bool { return p != nil && p.Preallocate != nil }

// lacksRuns reports whether a preallocated volume was written, and has extent groups to allocate.
func (v *View) lacksRuns(vol *volume) bool {
	n := int64(vol.runs.Len())
	return vol.Preallocated() && n > 0 && n < v.Geometry().Runs(vol.Size)
}
