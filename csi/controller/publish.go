package controller

import (
	"context"
	"errors"
	"fmt"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/internal/block"
)

// ControllerPublishVolume implements the Controller service. It grants the node access to the
// volume, which the storage servers enforce.
func (c *Controller) ControllerPublishVolume(ctx context.Context, in *csispec.ControllerPublishVolumeRequest) (*csispec.ControllerPublishVolumeResponse, error) {
	if in.GetNodeId() == "" {
		return nil, fmt.Errorf("%w: the request names no node: node_id is empty", block.ErrInvalid)
	}
	mode, err := c.supported(in.GetVolumeCapability())
	if err != nil {
		return nil, err
	}
	v, err := c.find(ctx, volume, in.GetVolumeId()) // last: ErrInvalid takes precedence
	if err != nil {
		return nil, err
	}
	if err := c.volumes.Consumer(ctx, in.GetNodeId()); err != nil {
		return nil, err
	}
	terms := Terms{ReadOnly: in.GetReadonly() || mode.reads, Alone: mode.single, Shared: mode.shared}
	terms.SoleWriter = mode.sole && !terms.ReadOnly
	var attachment block.AttachmentID
	if mode.nfs {
		attachment, err = c.Sharer.Share(ctx, v.ID, in.GetNodeId(), terms.ReadOnly)
	} else {
		attachment, err = c.volumes.Attach(ctx, v.ID, in.GetNodeId(), terms)
	}
	if err != nil {
		return nil, err
	}
	published := map[string]string{driver.AttachmentKey: attachment.String()}
	if in.GetVolumeContext()[kms.KeyID] != "" && !mode.nfs {
		published[driver.AttachmentKey] = kms.AttachmentPrefix + attachment.String()
	}
	if mode.nfs {
		published[driver.SharedKey] = driver.SharedByNFS
	} else if terms.Shared {
		published[driver.SharedKey] = "true"
	}
	return &csispec.ControllerPublishVolumeResponse{PublishContext: published}, nil
}

// ControllerUnpublishVolume implements the Controller service. It returns once no I/O from the node
// can reach the volume, and succeeds if the volume, node or attachment does not exist. An empty
// node id means all nodes.
func (c *Controller) ControllerUnpublishVolume(ctx context.Context, in *csispec.ControllerUnpublishVolumeRequest) (*csispec.ControllerUnpublishVolumeResponse, error) {
	id, err := parseID(volume, in.GetVolumeId())
	if err == nil {
		err = c.volumes.Detach(ctx, id, in.GetNodeId())
	}
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return nil, err
	}
	return &csispec.ControllerUnpublishVolumeResponse{}, nil
}

// ValidateVolumeCapabilities implements the Controller service.
func (c *Controller) ValidateVolumeCapabilities(ctx context.Context, in *csispec.ValidateVolumeCapabilitiesRequest) (*csispec.ValidateVolumeCapabilitiesResponse, error) {
	if len(in.GetVolumeCapabilities()) == 0 {
		return nil, c.allSupported(nil)
	}
	v, err := c.find(ctx, volume, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if err := c.valid(v, in); err != nil {
		return &csispec.ValidateVolumeCapabilitiesResponse{Message: err.Error()}, nil
	}
	return &csispec.ValidateVolumeCapabilitiesResponse{Confirmed: &csispec.ValidateVolumeCapabilitiesResponse_Confirmed{
		VolumeContext: in.GetVolumeContext(), VolumeCapabilities: in.GetVolumeCapabilities(), Parameters: in.GetParameters(),
		MutableParameters: in.GetMutableParameters(),
	}}, nil
}

// valid returns an error if the volume does not match the request.
func (c *Controller) valid(v Volume, in *csispec.ValidateVolumeCapabilitiesRequest) error {
	if err := c.allSupported(in.GetVolumeCapabilities()); err != nil {
		return err
	}
	s, err := combine(in.GetParameters(), in.GetMutableParameters())
	if err != nil {
		return err
	}
	if err := s.parameters().agree(in.GetVolumeCapabilities()); err != nil {
		return err
	}
	if d := s.unmetBy(v.Policy); d != "" {
		return fmt.Errorf("%w: volume %q does not match the parameters: %s", block.ErrPrecondition, v.Name, d)
	}
	return nil
}
