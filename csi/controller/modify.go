package controller

import (
	"context"
	"fmt"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// PolicyChanger is a VolumeService that can change the policy of an existing volume. The controller
// advertises MODIFY_VOLUME only over such a service.
type PolicyChanger interface {
	VolumeService
	// ChangePolicy applies all of the changes or none, and keeps the parameters that they leave
	// unset. It returns before data has moved, and is safe to repeat.
	ChangePolicy(ctx context.Context, id block.VolumeID, changes *metapb.Policy, anyDiskType bool) error
}

// ControllerModifyVolume implements the Controller service. It applies a VolumeAttributesClass. As
// CSI requires, parameters that the class omits keep their values. The receiver is a value because
// the released Controller has this method as a value too.
func (c Controller) ControllerModifyVolume(ctx context.Context, in *csispec.ControllerModifyVolumeRequest) (*csispec.ControllerModifyVolumeResponse, error) {
	changer, ok := c.volumes.(PolicyChanger)
	if !ok {
		return c.UnimplementedControllerServer.ControllerModifyVolume(ctx, in)
	}
	v, err := c.find(ctx, volume, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	changes, err := attributesClass.read(in.GetMutableParameters())
	if err != nil {
		return nil, err
	}
	if len(changes) == 0 {
		return nil, fmt.Errorf("%w: the request has no mutable parameter; the valid parameters are %s", block.ErrInvalid, attributesClass.keys())
	}
	if err := changer.ChangePolicy(ctx, v.ID, changes.policy(), changes.anyDiskType()); err != nil {
		return nil, err
	}
	return &csispec.ControllerModifyVolumeResponse{}, nil
}
