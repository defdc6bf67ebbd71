package placement

import (
	"cmp"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// HighWater is the used fraction of a disk above which the planner moves data off it, and new
// extent groups go to other disks if they can.
const HighWater = 0.9

// AboveHighWater reports whether a disk is filled beyond HighWater.
func AboveHighWater(d *metapb.Disk) bool {
	return d.GetState() == metapb.Disk_FULL || float64(d.GetCapacity()-d.GetAvailable()) > HighWater*float64(d.GetCapacity())
}

// DiskType returns the type that policies select a disk by. It is empty if unknown.
func DiskType(d *metapb.Disk) string { return cmp.Or(d.GetAssignedType(), d.GetReportedType()) }

// OfType reports whether a disk has the type that a policy asks for, if any.
func OfType(d *metapb.Disk, p *metapb.Policy) bool {
	return p.GetDiskType() == "" || p.GetDiskType() == DiskType(d)
}
