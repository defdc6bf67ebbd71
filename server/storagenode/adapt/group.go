package adapt

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// MeetGroup implements primary.Metadata.
func (m Metadata) MeetGroup(ctx context.Context, id block.VolumeID, g block.Generation, step core.MeetGroup) (core.GroupAttempt, error) {
	r, err := m.API.MeetGroup(ctx, &metapb.MeetGroupRequest{
		VolumeId: id.String(), Generation: uint64(g), CloneIds: metapb.IDTexts(step.Ready), Attempt: step.Paused,
	})
	attempt := core.GroupAttempt{ID: r.GetAttempt()}
	if r.GetCloneId() != "" {
		attempt.Clone, err = metapb.ParseVolumeID("clone id", r.GetCloneId())
	}
	return attempt, err
}
