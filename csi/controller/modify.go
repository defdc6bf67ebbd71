package controller

import (
	"context"
	"fmt"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ControllerModifyVolume implements the Controller service. It applies a VolumeAttributesClass, and
// returns before data has moved. As CSI requires, parameters that the class omits keep their values.
func (c *Controller) ControllerModifyVolume(ctx context.Context, in *csispec.ControllerModifyVolumeRequest) (*csispec.ControllerModifyVolumeResponse, error) {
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
	request := &metapb.SetVolumePolicyRequest{Volume: byID(v.GetId()), Changes: changes.policy(), AnyDiskType: changes.anyDiskType()}
	if _, err := c.api.SetVolumePolicy(ctx, request); err != nil {
		return nil, err
	}
	return &csispec.ControllerModifyVolumeResponse{}, nil
}
