package query

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// DiskArgument names a disk in a suggested command: as NODE:DEVICE if Gabion formatted it and no
// other listed disk answers to that, and otherwise by its id.
func DiskArgument(v *metadata.View, d *metapb.Disk) string {
	rival := func(o *metapb.Disk) bool {
		return o.GetId() != d.GetId() && o.LastNode() == d.LastNode() && o.IsAt(d.Place()) &&
			(!o.GetRemoved() || o.GetSwapping() || v.Holds(o.GetId()))
	}
	if !d.GetLocation().GetManaged() || slices.ContainsFunc(v.Disks(), rival) {
		return d.GetId()
	}
	return text.ShellWord(d.LastNode() + ":" + d.Place())
}

// AwaitsSuccessor reports whether a disk has left its bay for a new one, in a node that still exists.
func AwaitsSuccessor(v *metadata.View, d *metapb.Disk) bool {
	return d.GetSwapping() && v.Node(d.LastNode()) != nil
}

// LacksDisk reports whether a disk that a volume uses, or could use, has failed or is being swapped.
func LacksDisk(v *metadata.View, id block.VolumeID) bool {
	failed := func(d *metapb.Disk) bool { return d.GetState() == metapb.Disk_FAILED }
	return slices.ContainsFunc(v.Replicas(id), func(m *metapb.Replica) bool { return failed(Disk(v, m.GetDiskId())) }) ||
		slices.ContainsFunc(v.Disks(), func(d *metapb.Disk) bool { return failed(d) && d.GetNode() != "" || AwaitsSuccessor(v, d) })
}
