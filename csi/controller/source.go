package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
)

// copied validates the content source of a request. If a volume with the name exists, the
// source may have been deleted, so the comparison is left to the service.
func (c *Controller) copied(ctx context.Context, w Wish, s span, source *csispec.VolumeContentSource) (Wish, error) {
	k, id, err := sourceOf(source)
	if err != nil {
		return w, err
	}
	if _, err = c.volumes.VolumeByName(ctx, w.Name); !errors.Is(err, block.ErrNotFound) {
		return w, err
	}
	from, err := c.find(ctx, k, id)
	if err != nil {
		return w, err
	}
	if s.required == 0 {
		w.Size = from.Size
	}
	if w.Size < from.Size || !s.has(w.Size) {
		return w, outOfRange("%s %q has %s, and a clone cannot be smaller: request at least that size", k, from.Name, block.FormatSize(from.Size))
	}
	if w.Policy.Encrypted != from.Policy.Encrypted {
		return w, fmt.Errorf(`%w: a clone keeps the encryption of %s %q: use a StorageClass with encrypted: "%t"`, block.ErrInvalid, k, from.Name, from.Policy.Encrypted)
	}
	fixed := w
	if _, ok := c.volumes.(CloneMover); ok { // only what the content depends on
		fixed = Wish{Policy: Policy{BlockSize: w.Policy.BlockSize, FSType: w.Policy.FSType, Encrypted: w.Policy.Encrypted}}
	}
	return w, fixed.fits(k, from)
}

// sourceID returns the volume or snapshot that a content source names.
func sourceID(s *csispec.VolumeContentSource) (block.VolumeID, error) {
	k, id, err := sourceOf(s)
	if err != nil {
		return block.VolumeID{}, err
	}
	return parseID(k, id)
}

// sourceOf returns the kind and id of a content source.
func sourceOf(s *csispec.VolumeContentSource) (k kind, id string, err error) {
	switch t := s.GetType().(type) {
	case *csispec.VolumeContentSource_Snapshot:
		return snapshot, t.Snapshot.GetSnapshotId(), nil
	case *csispec.VolumeContentSource_Volume:
		return volume, t.Volume.GetVolumeId(), nil
	}
	return "", "", fmt.Errorf("%w: volume_content_source names neither a snapshot nor a volume", block.ErrInvalid)
}

// fits checks that the requested clone can share its source's blocks, which are on the same disks.
func (w Wish) fits(k kind, from Volume) error {
	if d := describeUnmet(from.Policy.Proto().CloneConflicts(w.Policy.Proto())); d != "" {
		return fmt.Errorf("%w: a clone must match %s %q, where %s: use a StorageClass that sets the same values or omits them", block.ErrInvalid, k, from.Name, d)
	}
	if fs := from.Policy.FSType; fs != "" && w.Policy.FSType != "" && fs != w.Policy.FSType {
		return fmt.Errorf("%w: %s %q has the file system %s, not %s, and a clone keeps it: request the same file system", block.ErrInvalid, k, from.Name, fs, w.Policy.FSType)
	}
	if from.Policy.Access == AccessRack && len(w.Racks) > 0 && !slices.Contains(w.Racks, from.Rack) {
		return fmt.Errorf("%w: %s %q and its clones are confined to rack %s (access: rack) and cannot be used in %q: schedule the pod in the source's rack", block.ErrNoSpace, k, from.Name, from.Rack, w.Racks)
	}
	return nil
}
