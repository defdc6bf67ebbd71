package controller

import (
	"context"
	"fmt"
	"iter"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
)

// ChangeLister is a VolumeService that can compare snapshots.
type ChangeLister interface {
	VolumeService
	// Changes yields the ranges in which a snapshot may differ from base, one page at a time. With
	// the zero base, they are the ranges that may hold data. They ascend from offset, which is a
	// multiple of block.SizeQuantum. There is at least one page, and any page may be empty.
	Changes(ctx context.Context, base block.VolumeID, snapshot Volume, offset int64) iter.Seq2[[]Range, error]
}

// Range is a part of a volume, in bytes.
type Range struct{ Offset, Length int64 }

// maxRanges limits the ranges in one message, which then stays far below gRPC's limit of 4 MiB.
const maxRanges = 4096

// changes is the CSI SnapshotMetadata service.
type changes struct {
	csispec.UnimplementedSnapshotMetadataServer
	volumes ChangeLister
}

// NewSnapshotMetadata returns the CSI SnapshotMetadata service.
func NewSnapshotMetadata(volumes ChangeLister) csispec.SnapshotMetadataServer {
	return changes{volumes: volumes}
}

// GetMetadataAllocated implements the SnapshotMetadata service.
func (c changes) GetMetadataAllocated(in *csispec.GetMetadataAllocatedRequest, out csispec.SnapshotMetadata_GetMetadataAllocatedServer) error {
	target, err := c.find(out.Context(), "snapshot_id", in.GetSnapshotId())
	if err != nil {
		return err
	}
	return c.stream(out.Context(), block.VolumeID{}, target, in, func(ranges []*csispec.BlockMetadata) error {
		return out.Send(&csispec.GetMetadataAllocatedResponse{
			BlockMetadataType: csispec.BlockMetadataType_VARIABLE_LENGTH, VolumeCapacityBytes: target.Size, BlockMetadata: ranges,
		})
	})
}

// GetMetadataDelta implements the SnapshotMetadata service.
func (c changes) GetMetadataDelta(in *csispec.GetMetadataDeltaRequest, out csispec.SnapshotMetadata_GetMetadataDeltaServer) error {
	base, err := c.find(out.Context(), "base_snapshot_id", in.GetBaseSnapshotId())
	if err != nil {
		return err
	}
	target, err := c.find(out.Context(), "target_snapshot_id", in.GetTargetSnapshotId())
	if err != nil {
		return err
	}
	// Two encrypted volumes have different keys, so their equal blocks are not equal data.
	if base.Source.Volume != target.Source.Volume {
		return fmt.Errorf("%w: snapshots %q and %q are of different volumes", block.ErrInvalid, base.Name, target.Name)
	}
	return c.stream(out.Context(), base.ID, target, in, func(ranges []*csispec.BlockMetadata) error {
		return out.Send(&csispec.GetMetadataDeltaResponse{
			BlockMetadataType: csispec.BlockMetadataType_VARIABLE_LENGTH, VolumeCapacityBytes: target.Size, BlockMetadata: ranges,
		})
	})
}

// find returns the snapshot that a field of a request names.
func (c changes) find(ctx context.Context, field, id string) (Volume, error) {
	if isHandle(id) {
		return Volume{}, fmt.Errorf("%w: %s is a backup, whose blocks cannot be listed: use a VolumeSnapshotClass without %s",
			block.ErrPrecondition, field, backupTargetKey)
	}
	v, err := findIn(ctx, c.volumes, snapshot, id)
	if err != nil {
		return Volume{}, fmt.Errorf("%s: %w", field, err)
	}
	return v, nil
}

// rangeRequest is what both requests have in common.
type rangeRequest interface {
	GetStartingOffset() int64
	GetMaxResults() int32
}

// stream sends at least one message for each page, because the driver ends a silent stream.
func (c changes) stream(ctx context.Context, base block.VolumeID, target Volume, in rangeRequest, send func([]*csispec.BlockMetadata) error) error {
	start, limit := in.GetStartingOffset(), int(in.GetMaxResults())
	switch {
	case start < 0 || start > target.Size:
		return fmt.Errorf("%w: starting_offset %d is not within the %d bytes of snapshot %q", block.ErrTooLarge, start, target.Size, target.Name)
	case limit < 0:
		return fmt.Errorf("%w: max_results is %d; it must not be negative", block.ErrInvalid, limit)
	case limit == 0 || limit > maxRanges:
		limit = maxRanges
	}
	for page, err := range c.volumes.Changes(ctx, base, target, start-start%block.SizeQuantum) {
		if err != nil {
			return err
		}
		messages := slices.Collect(slices.Chunk(joined(page), limit))
		if len(messages) == 0 {
			messages = append(messages, nil)
		}
		for _, ranges := range messages {
			if err := send(ranges); err != nil {
				return err
			}
		}
	}
	return nil
}

// joined converts ascending ranges, and merges adjacent ones.
func joined(page []Range) (list []*csispec.BlockMetadata) {
	var last *csispec.BlockMetadata
	for _, r := range page {
		if last == nil || last.ByteOffset+last.SizeBytes != r.Offset {
			last = &csispec.BlockMetadata{ByteOffset: r.Offset}
			list = append(list, last)
		}
		last.SizeBytes += r.Length
	}
	return list
}
