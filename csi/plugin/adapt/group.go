package adapt

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

var _ controller.GroupSnapshotter = Volumes{}

// CreateGroup implements controller.GroupSnapshotter.
func (v Volumes) CreateGroup(ctx context.Context, name string, sources []block.VolumeID) ([]controller.Volume, error) {
	r, err := v.API.CutGroup(ctx, &metapb.CutGroupRequest{Name: name, SourceIds: metapb.IDTexts(sources)})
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

func volumesFrom(list []*metapb.Volume) (out []controller.Volume, err error) {
	out = make([]controller.Volume, len(list))
	for i, v := range list {
		if out[i], err = volumeFrom(v); err != nil {
			return nil, err
		}
	}
	return out, nil
}
