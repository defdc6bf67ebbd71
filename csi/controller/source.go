package controller

import (
	"context"
	"errors"
	"fmt"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
)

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
