package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// order is a validated request for a volume.
type order struct {
	// Its Size is the usable one, and its Claim may lack either name. See request.
	*metapb.CreateVolumeRequest
	sizes      span
	sourceID   string // the volume or snapshot to clone; it excludes Load
	sourceKind kind
	populator  string    // as in metapb.ClaimState
	byName     selection // finds the real backup if that of Load is latest
	live       bool      // a restore offers the volume before it has the data

	volumeContext map[string]string
	contentSource *csispec.VolumeContentSource
}

// CreateVolume implements the Controller service. It is idempotent by name.
func (c *Controller) CreateVolume(ctx context.Context, in *csispec.CreateVolumeRequest) (*csispec.CreateVolumeResponse, error) {
	o, err := c.orderOf(ctx, in)
	if err != nil {
		return nil, err
	}
	v, err := c.rebind(ctx, o)
	if errors.Is(err, block.ErrNotFound) {
		v, err = c.provision(ctx, o)
	}
	if err != nil {
		return nil, err
	}
	return &csispec.CreateVolumeResponse{Volume: o.describe(v)}, nil
}

// RebindPopulated is CreateVolume for a claim whose data source is a volume populator. It never
// creates a volume, and returns ErrNotFound if none waits for the claim.
func (c *Controller) RebindPopulated(ctx context.Context, in *csispec.CreateVolumeRequest, populator string) (*csispec.Volume, error) {
	o, err := c.orderOf(ctx, in)
	if err != nil {
		return nil, err
	}
	o.populator = populator
	v, err := c.rebind(ctx, o)
	if err != nil {
		return nil, err
	}
	return o.describe(v), nil
}

func (o *order) describe(v *metapb.Volume) *csispec.Volume {
	out := describe(v)
	out.VolumeContext, out.ContentSource = o.volumeContext, o.contentSource
	return out
}

// orderOf returns the order of a request. Its content is the claim's data source, or else the backup
// that its class names.
func (c *Controller) orderOf(ctx context.Context, in *csispec.CreateVolumeRequest) (*order, error) {
	o, err := c.parseOrder(in)
	if err != nil {
		return nil, err
	}
	if o.Load, o.byName, err = backupOf(in.GetParameters(), o.Claim); err != nil {
		return nil, err
	}
	if o.live, err = restoresLive(in.GetParameters()); err != nil {
		return nil, err
	}
	switch source := o.contentSource; {
	case source == nil:
	case o.Load != nil && o.Load.Backup != latest: // latest yields: Velero and VolSync reuse the original claim's class
		err = fmt.Errorf("%w: the StorageClass restores %s, so the claim cannot also have a data source: use another class", block.ErrInvalid, describeLoad(o.Load))
	case isHandle(source.GetSnapshot().GetSnapshotId()):
		err = c.chooseByHandle(ctx, o, source.GetSnapshot().GetSnapshotId())
	default:
		o.Load = nil
		o.sourceKind, o.sourceID, err = sourceOf(source)
	}
	return o, err
}

// parseOrder validates all but the content of a request, without calling the metadata service.
func (c *Controller) parseOrder(in *csispec.CreateVolumeRequest) (*order, error) {
	if in.GetName() == "" {
		return nil, fmt.Errorf("%w: the request names no volume: name is empty", block.ErrInvalid)
	}
	// The parameters come first: a wrong fsType is also in the capabilities, and would hide the rest.
	p, err := parse(in.GetParameters(), in.GetMutableParameters())
	if err != nil {
		return nil, err
	}
	capabilities := in.GetVolumeCapabilities()
	if err := cmp.Or(c.allSupported(capabilities), p.agree(capabilities), checkMountOptions(capabilities, p.fsType)); err != nil {
		return nil, err
	}
	o := &order{
		CreateVolumeRequest: &metapb.CreateVolumeRequest{Name: in.GetName(), Policy: p.policy},
		volumeContext:       p.context(), contentSource: in.GetVolumeContentSource(),
	}
	o.Claim = &metapb.Claim{Namespace: in.GetParameters()[claimNamespaceKey], Name: in.GetParameters()[claimNameKey]}
	o.Policy.FsType = p.formats(capabilities)
	if o.sizes, err = spanOf(in.GetCapacityRange()); err != nil {
		return nil, err
	}
	if o.Size, err = o.sizes.pick(minimum(capabilities, p.fsType)); err != nil {
		return nil, err
	}
	o.Racks, err = racksOf(in.GetAccessibilityRequirements(), p.policy.GetAccess())
	return o, err
}

// rebind gives the order's name to the volume that an operator has undeleted for the claim or
// assigned to it. It returns ErrNotFound if there is none. The metadata service refuses a volume that
// came from another source.
func (c *Controller) rebind(ctx context.Context, o *order) (*metapb.Volume, error) {
	if o.Claim.Name == "" {
		return nil, block.ErrNotFound
	}
	in := &metapb.RebindVolumeRequest{Claim: o.Claim, Name: o.Name, Encrypted: o.Policy.Encrypted, FsType: o.Policy.FsType, Racks: o.Racks}
	switch backupID := o.Load.GetBackup(); {
	case o.populator != "":
		in.Source = &metapb.RebindVolumeRequest_Populator{Populator: o.populator}
	case backupID != "" && backupID != latest: // latest asks for the current data, which the operator has chosen
		in.Source = &metapb.RebindVolumeRequest_Backup{Backup: backupID}
	case o.sourceID != "":
		in.Source = &metapb.RebindVolumeRequest_SourceId{SourceId: o.sourceID}
	}
	switch v, err := c.api.RebindVolume(ctx, in); {
	case err != nil || o.sizes.has(sizeOf(v)):
		return v, err
	case sizeOf(v) < o.Size:
		return c.resize(ctx, v, o.Size)
	default:
		return nil, outOfRange("volume %q, which waited for the claim, has %s, and that exceeds the requested limit", v.GetName(), block.FormatSize(sizeOf(v)))
	}
}

// provision returns a new volume with the requested content.
func (c *Controller) provision(ctx context.Context, o *order) (v *metapb.Volume, err error) {
	switch {
	case o.Load.GetBackup() == latest:
		err = c.chooseByClaim(ctx, o)
	case o.sourceID != "":
		err = c.checkSource(ctx, o)
	}
	if err != nil {
		return nil, err
	}
	if o.Load != nil {
		o.Load.Live = o.live
	}
	v, err = c.create(ctx, o)
	if errors.Is(err, block.ErrExists) {
		// After a resize, or a request with another range, the volume may have another size within
		// this range. With that size, the metadata service compares the other settings.
		if is, lookErr := c.named(ctx, o.Name); lookErr == nil && sizeOf(is) != o.Size && o.sizes.has(sizeOf(is)) {
			o.Size = sizeOf(is)
			v, err = c.create(ctx, o)
		}
	}
	if err != nil {
		return nil, err
	}
	// In a repeated clone, the metadata service reads false as "inherit".
	if encrypted := v.GetPolicy().GetEncrypted(); encrypted != o.Policy.Encrypted {
		return nil, fmt.Errorf("%w: volume %q exists with encrypted %t", block.ErrExists, v.GetName(), encrypted)
	}
	return v, c.restored(ctx, v, o.Load)
}

// create is idempotent by name. It returns a clone once that is ready, and a restore at once. A clone
// converges to the policy and the rack that a new volume would get.
func (c *Controller) create(ctx context.Context, o *order) (*metapb.Volume, error) {
	in, err := o.request()
	if err != nil {
		return nil, err
	}
	if o.sourceID == "" {
		return c.api.CreateVolume(ctx, in)
	}
	return c.api.CutVolume(ctx, &metapb.CutVolumeRequest{Source: byID(o.sourceID), Volume: in, AsNew: true})
}

// request returns the order as the metadata API takes it.
func (o *order) request() (in *metapb.CreateVolumeRequest, err error) {
	in = proto.CloneOf(o.CreateVolumeRequest)
	if in.Claim.Namespace == "" || in.Claim.Name == "" {
		in.Claim = nil
	}
	in.Size, err = o.Policy.StoredSize(o.Size)
	return in, err
}

// DeleteVolume implements the Controller service. It succeeds if the volume does not exist.
func (c *Controller) DeleteVolume(ctx context.Context, in *csispec.DeleteVolumeRequest) (*csispec.DeleteVolumeResponse, error) {
	if err := c.deleteIfFound(ctx, volume, in.GetVolumeId()); err != nil {
		return nil, err
	}
	// Also if the volume was gone: the call that deleted it may have been interrupted.
	if id, err := parseID(volume, in.GetVolumeId()); err == nil {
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
	size := max(sizeOf(v), roundUp(sizes.required))
	if !sizes.has(size) {
		return nil, outOfRange("volume %q has %s and would have %s, which exceeds the requested limit of %s; volumes do not shrink", v.GetName(), block.FormatSize(sizeOf(v)), block.FormatSize(size), block.FormatSize(sizes.limit))
	}
	// Resize even if the size is unchanged: the primary may not have confirmed it yet.
	if v, err = c.resize(ctx, v, size); err != nil {
		return nil, err
	}
	return &csispec.ControllerExpandVolumeResponse{CapacityBytes: sizeOf(v), NodeExpansionRequired: true}, nil
}

// checkSource checks that a clone can have its source's content. If a volume with the name exists,
// the source may have been deleted, so the comparison is left to the metadata service.
func (c *Controller) checkSource(ctx context.Context, o *order) error {
	if _, err := c.named(ctx, o.Name); !errors.Is(err, block.ErrNotFound) {
		return err
	}
	k := o.sourceKind
	from, err := c.find(ctx, k, o.sourceID)
	if err != nil {
		return err
	}
	if o.sizes.required == 0 {
		o.Size = sizeOf(from)
	}
	switch name, has, wants := from.GetName(), from.Wanted(), o.Policy; {
	case o.Size < sizeOf(from) || !o.sizes.has(o.Size):
		return outOfRange("%s %q has %s, and a clone cannot be smaller: request at least that size", k, name, block.FormatSize(sizeOf(from)))
	case wants.Encrypted != has.GetEncrypted():
		return fmt.Errorf(`%w: a clone keeps the encryption of %s %q: use a StorageClass with encrypted: "%t"`, block.ErrInvalid, k, name, has.GetEncrypted())
	case wants.BlockSize != 0 && wants.BlockSize != has.GetBlockSize():
		return fmt.Errorf("%w: a clone must match %s %q, where blockSize is %d, not %d: use a StorageClass that sets the same values or omits them",
			block.ErrInvalid, k, name, has.GetBlockSize(), wants.BlockSize)
	case wants.FsType != "" && has.GetFsType() != "" && wants.FsType != has.GetFsType():
		return fmt.Errorf("%w: %s %q has the file system %s, not %s, and a clone keeps it: request the same file system", block.ErrInvalid, k, name, has.GetFsType(), wants.FsType)
	}
	return nil
}

// sourceOf returns the volume or snapshot that a content source names.
func sourceOf(s *csispec.VolumeContentSource) (k kind, id string, err error) {
	switch t := s.GetType().(type) {
	case *csispec.VolumeContentSource_Snapshot:
		k, id = snapshot, t.Snapshot.GetSnapshotId()
	case *csispec.VolumeContentSource_Volume:
		k, id = volume, t.Volume.GetVolumeId()
	default:
		return "", "", fmt.Errorf("%w: volume_content_source names neither a snapshot nor a volume", block.ErrInvalid)
	}
	id, err = parseID(k, id)
	return k, id, err
}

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
