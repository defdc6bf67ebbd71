package diagnosis

import (
	"github.com/gabion-storage/gabion/raft/metapb"
)

// shareConditions lists the shared file systems that have a problem.
func (d *diagnoser) shareConditions() []*metapb.Condition {
	var list namedList
	for vol := range d.View.Shared() {
		if p, ok := d.Shares[vol.GetId()]; ok {
			list.addVolume(d.ofVolumes(exportProblem, ""), vol, p.Blocked, func() *metapb.Condition { return d.shareCondition(vol) })
		}
	}
	return list.volumeConditions(metapb.Condition_WARNING, "also affected by a problem with NFS", "See `gabion volume list`.")
}

// shareCondition returns the problem of a volume's shared file system, or nil.
func (in *Input) shareCondition(vol *metapb.Volume) *metapb.Condition {
	p, ok := in.Shares[vol.GetId()]
	if !ok || vol.GetShare() == nil {
		return nil
	}
	severity, remedy := metapb.Condition_WARNING, "Check the log of the node plugin there."
	if p.Blocked {
		severity, remedy = metapb.Condition_ERROR, "I/O waits, and resumes automatically. Check the node plugins of the nodes that use the volume, and the network between them."
	}
	return volumeCondition(severity, vol, NameDisks(in.View, p.Text)+".", remedy)
}
