package diagnosis

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// SnapshotObstacle says why no snapshot of a volume can be taken now, or returns "". A primary that
// is down is no obstacle, because the wait for the snapshot replaces it.
func (h *Health) SnapshotObstacle(vol *metapb.Volume) string {
	id, rated := query.ID(vol.GetId()), new(metapb.VolumeHealth)
	rated.Primary = h.View.Grant(id).GetNode()
	h.rateReplicas(id, rated)
	switch {
	case vol.Filling():
		return "it is still being restored"
	case !metadata.Schedulable(vol):
		return "it cannot be used"
	case rated.Replicas == 0:
		replicas, _ := h.replicas(h.View.Layout(id))
		if i := slices.IndexFunc(replicas, func(r replica) bool { return r.awaited }); i >= 0 {
			return "it waits for disk " + replicas[i].disk
		}
		return "it has no replica in sync"
	case rated.State == metapb.VolumeHealth_BLOCKED, h.stalled[vol.GetId()]:
		return "its I/O is blocked"
	case h.View.MayClone(id) != nil, query.CheckSourceDisks(h.View, id, vol.GetWantedSize()) != nil:
		return "one of its disks cannot hold a snapshot"
	}
	return ""
}

// groupRemedy returns the advice for an unavailable volume of a schedule group, or "".
func (in *Input) groupRemedy(vol *metapb.Volume) string {
	group := vol.GetPolicy().GetScheduleGroup()
	if group == "" || in.Health().SnapshotObstacle(vol) == "" {
		return ""
	}
	return fmt.Sprintf("Make the volume available: until then, schedule group %q gets no whole snapshot or backup. "+
		"If the others do not need it, run `gabion volume set %s --schedule-group none`.", group, vol.GetId())
}
