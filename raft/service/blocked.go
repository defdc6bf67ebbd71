package service

import (
	"context"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The events by which a primary says that a volume waits for a disk, and no longer does.
const (
	volumeBlocked = "VolumeBlocked"
	volumeResumed = "VolumeResumed"
)

// blockage is a VolumeBlocked event that no VolumeResumed has followed.
type blockage struct {
	disk      string
	inherited bool // an earlier primary reported it, so the present one does not know it
}

// blockages returns those of a volume among the kept events.
func blockages(v *metadata.View, volume string) (open []blockage) {
	events, _ := v.Events(v.ForgottenEvents())
	var seen []string
	granted := false
	for _, e := range slices.Backward(events) {
		switch kind, disk := e.GetType(), e.GetDiskId(); {
		case e.GetVolumeId() != volume:
		case kind == metadata.PrimaryGranted:
			granted = true
		case (kind == volumeBlocked || kind == volumeResumed) && !slices.Contains(seen, disk):
			if seen = append(seen, disk); kind == volumeBlocked {
				open = append(open, blockage{disk, granted})
			}
		}
	}
	return open
}

// endsBlockage reports whether an event ends a blockage. Dropping it would leave the volume blocked
// in the history.
func endsBlockage(v *metadata.View, e *metapb.Event) bool {
	return e.GetType() == volumeResumed &&
		slices.ContainsFunc(blockages(v, e.GetVolumeId()), func(b blockage) bool { return b.disk == e.GetDiskId() })
}

// staleBlockage reports whether an event is a VolumeBlocked of a primary that was replaced. Clients
// no longer wait for that one.
func staleBlockage(v *metadata.View, e *metapb.Event) bool {
	if e.GetType() != volumeBlocked {
		return false
	}
	_, id, err := query.VolumeByID(v, e.GetVolumeId())
	return err == nil && v.Grant(id).GetNode() != e.GetNode()
}

// endInheritedBlockages records VolumeResumed for each disk that an earlier primary waited for, once
// the present one has admitted it or marked it out.
func (s *eventAPI) endInheritedBlockages(ctx context.Context, volume string) {
	v := s.store.view()
	_, id, err := query.VolumeByID(v, volume)
	if err != nil {
		return
	}
	grant := v.Grant(id)
	for _, b := range blockages(v, volume) {
		waits := func(m *metapb.Replica) bool {
			return m.GetDiskId() == b.disk && m.GetState() == metapb.Replica_IN && m.GetAdmittedGeneration() != grant.GetGeneration()
		}
		if !b.inherited || slices.ContainsFunc(v.ReplicaRecords(id), waits) {
			continue
		}
		// The primary's command is committed, so a failure must not reach it.
		_, _ = s.ReportEvent(ctx, &metapb.ReportEventRequest{Event: &metapb.Event{
			Type: volumeResumed, VolumeId: volume, DiskId: b.disk, Node: grant.GetNode(),
			Message: fmt.Sprintf("requests no longer wait for disk %s", b.disk),
		}})
	}
}
