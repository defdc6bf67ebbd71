package controller

import (
	"context"
	"errors"
	"fmt"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
)

// CreateVolume implements the Controller service. It is idempotent by name.
func (c *Controller) CreateVolume(ctx context.Context, in *csispec.CreateVolumeRequest) (*csispec.CreateVolumeResponse, error) {
	wish, sizes, p, err := c.wishOf(in)
	if err != nil {
		return nil, err
	}
	wish, byName, err := c.withOrigin(ctx, in, wish, sizes)
	if err != nil {
		return nil, err
	}
	v, err := c.waiting(ctx, wish, sizes)
	if errors.Is(err, block.ErrNotFound) {
		v, err = c.provision(ctx, in, wish, sizes, byName)
	}
	if err != nil {
		return nil, err
	}
	out := describe(v)
	out.VolumeContext, out.ContentSource = p.context(), in.GetVolumeContentSource()
	return &csispec.CreateVolumeResponse{Volume: out}, nil
}

// withOrigin adds the content that a request names: the claim's data source, or else the backup of
// its class. If that is latest, the selection finds the real one.
func (c *Controller) withOrigin(ctx context.Context, in *csispec.CreateVolumeRequest, w Wish, sizes span) (_ Wish, byName selection, err error) {
	source := in.GetVolumeContentSource()
	if w.Restore, byName, err = backupOf(in.GetParameters(), w.Claim); err != nil {
		return w, byName, err
	}
	if source != nil && w.Restore.ID == latest { // Velero and VolSync reuse the class of the original claim
		w.Restore = Backup{}
	}
	switch {
	case w.Restore != (Backup{}):
		err = c.mayRestore(w, source != nil)
	case isHandle(source.GetSnapshot().GetSnapshotId()):
		w, err = c.byHandle(ctx, w, sizes, source.GetSnapshot().GetSnapshotId())
	case source != nil:
		w.Source, err = sourceID(source)
	}
	return w, byName, err
}

// provision returns a new volume with the requested content.
func (c *Controller) provision(ctx context.Context, in *csispec.CreateVolumeRequest, wish Wish, sizes span, byName selection) (v Volume, err error) {
	switch source := in.GetVolumeContentSource(); {
	case wish.Restore.ID == latest:
		wish, err = c.byClaim(ctx, wish, sizes, byName)
	case source != nil && wish.Restore == (Backup{}):
		wish, err = c.copied(ctx, wish, sizes, source)
	}
	if err != nil {
		return v, err
	}
	if v, err = c.create(ctx, wish, sizes); err != nil {
		return v, err
	}
	if v.Policy.Encrypted != wish.Policy.Encrypted { // the service reads false as "inherit" in a repeated clone
		return v, fmt.Errorf("%w: volume %q exists with encrypted %t", block.ErrExists, v.Name, v.Policy.Encrypted)
	}
	return v, c.restored(ctx, v, wish.Restore)
}

// wishOf parses and validates a request without calling the metadata service.
func (c *Controller) wishOf(in *csispec.CreateVolumeRequest) (w Wish, s span, p parameters, err error) {
	if in.GetName() == "" {
		return w, s, p, fmt.Errorf("%w: the request names no volume: name is empty", block.ErrInvalid)
	}
	// The parameters come first: a wrong fsType is also in the capabilities, and would hide the rest.
	if p, err = parse(in.GetParameters(), in.GetMutableParameters()); err != nil {
		return w, s, p, err
	}
	if err := c.allSupported(in.GetVolumeCapabilities()); err != nil {
		return w, s, p, err
	}
	if err := p.agree(in.GetVolumeCapabilities()); err != nil {
		return w, s, p, err
	}
	if err := checkMountOptions(in.GetVolumeCapabilities(), p.fsType); err != nil {
		return w, s, p, err
	}
	if s, err = spanOf(in.GetCapacityRange()); err != nil {
		return w, s, p, err
	}
	w = Wish{Name: in.GetName(), Policy: p.policy}
	w.Claim = Claim{Namespace: in.GetParameters()[claimNamespaceKey], Name: in.GetParameters()[claimNameKey]}
	w.Policy.FSType = p.formats(in.GetVolumeCapabilities())
	if w.Size, err = s.pick(minimum(in.GetVolumeCapabilities(), p.fsType)); err != nil {
		return w, s, p, err
	}
	w.Racks, err = racksOf(in.GetAccessibilityRequirements(), p.policy.Access)
	return w, s, p, err
}

// create creates the volume. An existing volume may have another size within the requested range,
// after a resize or a request with another range. In that case create retries with the existing
// size, so that the service compares the other settings.
func (c *Controller) create(ctx context.Context, w Wish, s span) (Volume, error) {
	v, err := c.volumes.CreateVolume(ctx, w)
	if !errors.Is(err, block.ErrExists) {
		return v, err
	}
	is, lookErr := c.volumes.VolumeByName(ctx, w.Name)
	if lookErr != nil || is.Size == w.Size || !s.has(is.Size) {
		return v, err
	}
	w.Size = is.Size
	return c.volumes.CreateVolume(ctx, w)
}

// DeleteVolume implements the Controller service. It succeeds if the volume does not exist.
func (c *Controller) DeleteVolume(ctx context.Context, in *csispec.DeleteVolumeRequest) (*csispec.DeleteVolumeResponse, error) {
	v, err := c.find(ctx, volume, in.GetVolumeId())
	if err == nil {
		err = c.volumes.DeleteVolume(ctx, v.ID)
	}
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return nil, err
	}
	// Also if the volume was gone: the call that deleted it may have been interrupted.
	if id, err := parseID(volume, in.GetVolumeId()); err == nil && c.Backups != nil {
		c.pruneDeleted(ctx, id)
	}
	return &csispec.DeleteVolumeResponse{}, nil
}

// ControllerExpandVolume implements the Controller service. It leaves a volume that is large enough
// unchanged. Node expansion is always required, because even a raw volume's device must learn the
// new size.
func (c *Controller) ControllerExpandVolume(ctx context.Context, in *csispec.ControllerExpandVolumeRequest) (*csispec.ControllerExpandVolumeResponse, error) {
	if in.GetCapacityRange() == nil {
		return nil, fmt.Errorf("%w: the request has no capacity range", block.ErrInvalid)
	}
	if in.GetVolumeCapability() != nil {
		if _, err := c.supported(in.GetVolumeCapability()); err != nil {
			return nil, err
		}
	}
	sizes, err := spanOf(in.GetCapacityRange())
	if err != nil {
		return nil, err
	}
	v, err := c.find(ctx, volume, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	size := max(v.Size, roundUp(sizes.required))
	if !sizes.has(size) {
		return nil, outOfRange("volume %q has %s and would have %s, which exceeds the requested limit of %s; volumes do not shrink", v.Name, block.FormatSize(v.Size), block.FormatSize(size), block.FormatSize(sizes.limit))
	}
	// Resize even if the size is unchanged: the primary may not have confirmed it yet.
	if v, err = c.volumes.ResizeVolume(ctx, v.ID, size); err != nil {
		return nil, err
	}
	return &csispec.ControllerExpandVolumeResponse{CapacityBytes: v.Size, NodeExpansionRequired: true}, nil
}
