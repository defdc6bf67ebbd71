package controller

import (
	"context"
	"fmt"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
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
	if _, err := c.api.GetConsumer(ctx, &metapb.GetConsumerRequest{Name: in.GetNodeId()}); err != nil {
		return nil, err
	}
	attachment, err := c.attach(ctx, v, in.GetNodeId(), mode, in.GetReadonly() || mode.reads)
	if err != nil {
		return nil, err
	}
	published := map[string]string{driver.AttachmentKey: attachment}
	if in.GetVolumeContext()[kms.KeyID] != "" && !mode.nfs {
		published[driver.AttachmentKey] = kms.AttachmentPrefix + attachment
	}
	if mode.nfs {
		published[driver.SharedKey] = driver.SharedByNFS
	} else if mode.shared {
		published[driver.SharedKey] = "true"
	}
	return &csispec.ControllerPublishVolumeResponse{PublishContext: published}, nil
}

// attach is idempotent by volume and node. It returns the id of the attachment or of the NFS client,
// and never the attachment's token.
func (c *Controller) attach(ctx context.Context, v *metapb.Volume, node string, m mode, readOnly bool) (string, error) {
	if m.nfs {
		client, err := c.api.ShareVolume(ctx, &metapb.ShareVolumeRequest{VolumeId: v.GetId(), Node: node, ReadOnly: readOnly})
		return client.GetId(), err
	}
	r, err := c.api.Attach(ctx, &metapb.AttachRequest{
		Volume: byID(v.GetId()), Node: node, ReadOnly: readOnly, Alone: m.single, Shared: m.shared, SoleWriter: m.sole && !readOnly,
		RecordsFormat: true, KnowsEncryption: true,
	})
	return r.GetAttachment().GetId(), err
}

// ControllerUnpublishVolume implements the Controller service. It returns once no I/O from the node
// can reach the volume, and succeeds if the volume, node or attachment does not exist. An empty
// node id means all nodes.
func (c *Controller) ControllerUnpublishVolume(ctx context.Context, in *csispec.ControllerUnpublishVolumeRequest) (*csispec.ControllerUnpublishVolumeResponse, error) {
	id, err := parseID(volume, in.GetVolumeId())
	if err == nil {
		_, err = c.api.Detach(ctx, &metapb.DetachRequest{Volume: byID(id), Node: in.GetNodeId()})
	}
	if unlessMissing(err) != nil {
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
func (c *Controller) valid(v *metapb.Volume, in *csispec.ValidateVolumeCapabilitiesRequest) error {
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
	if d := s.unmetBy(v.Wanted()); d != "" {
		return fmt.Errorf("%w: volume %q does not match the parameters: %s", block.ErrPrecondition, v.GetName(), d)
	}
	return nil
}
