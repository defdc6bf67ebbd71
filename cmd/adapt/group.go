package adapt

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary"
)

var (
	_ primary.GroupBarrier        = Metadata{}
	_ controller.GroupSnapshotter = Volumes{}
)

// MeetGroup implements primary.GroupBarrier.
func (m Metadata) MeetGroup(ctx context.Context, id block.VolumeID, g block.Generation, step primary.MeetGroup) (primary.GroupAttempt, error) {
	r, err := m.API.MeetGroup(ctx, &metapb.MeetGroupRequest{
		VolumeId: id.String(), Generation: uint64(g), CloneIds: idTexts(step.Ready), Attempt: step.Paused,
	})
	attempt := primary.GroupAttempt{ID: r.GetAttempt()}
	if r.GetCloneId() != "" {
		attempt.Clone, err = metapb.ParseVolumeID("clone id", r.GetCloneId())
	}
	return attempt, err
}

// CreateGroup implements controller.GroupSnapshotter.
func (v Volumes) CreateGroup(ctx context.Context, name string, sources []block.VolumeID) ([]controller.Volume, error) {
	r, err := v.API.CutGroup(ctx, &metapb.CutGroupRequest{Name: name, SourceIds: idTexts(sources)})
	if err != nil {
		return nil, err
	}
	return volumesFrom(r.GetSnapshots())
}

// Group implements controller.GroupSnapshotter.
func (v Volumes) Group(ctx context.Context, id string) ([]controller.Volume, error) {
	members, err := apiclient.Group(ctx, v.API, id)
	if err != nil {
		return nil, err
	}
	if members[0].GetSource().GetGroup().GetId() != id {
		return nil, fmt.Errorf("%w: there is no group snapshot with the id %q: that is a name", block.ErrNotFound, id)
	}
	return volumesFrom(members)
}

// DeleteGroup implements controller.GroupSnapshotter.
func (v Volumes) DeleteGroup(ctx context.Context, member block.VolumeID) error {
	_, err := v.API.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: byID(member), WithGroup: true})
	return err
}

func idTexts(ids []block.VolumeID) (texts []string) {
	for _, id := range ids {
		texts = append(texts, id.String())
	}
	return texts
}

func volumesFrom(list []*metapb.Volume) (out []controller.Volume, err error) {
	out = make([]controller.Volume, len(list))
	for i, v := range list {
		if out[i], err = volumeFrom(v); err != nil {
			return nil, err
		}
	}
	return out, nil
}
