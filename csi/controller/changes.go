package controller

import (
	"context"
	"fmt"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// maxRanges limits the ranges in one message, which then stays far below gRPC's limit of 4 MiB.
const maxRanges = 4096

// GetMetadataAllocated implements the SnapshotMetadata service.
func (c *Controller) GetMetadataAllocated(in *csispec.GetMetadataAllocatedRequest, out csispec.SnapshotMetadata_GetMetadataAllocatedServer) error {
	target, err := c.findComparable(out.Context(), "snapshot_id", in.GetSnapshotId())
	if err != nil {
		return err
	}
	return c.stream(out.Context(), "", target, in, func(ranges []*csispec.BlockMetadata) error {
		return out.Send(&csispec.GetMetadataAllocatedResponse{
			BlockMetadataType: csispec.BlockMetadataType_VARIABLE_LENGTH, VolumeCapacityBytes: sizeOf(target), BlockMetadata: ranges,
		})
	})
}

// GetMetadataDelta implements the SnapshotMetadata service.
func (c *Controller) GetMetadataDelta(in *csispec.GetMetadataDeltaRequest, out csispec.SnapshotMetadata_GetMetadataDeltaServer) error {
	base, err := c.findComparable(out.Context(), "base_snapshot_id", in.GetBaseSnapshotId())
	if err != nil {
		return err
	}
	target, err := c.findComparable(out.Context(), "target_snapshot_id", in.GetTargetSnapshotId())
	if err != nil {
		return err
	}
	// Two encrypted volumes have different keys, so their equal blocks are not equal data.
	if base.GetSource().GetVolumeId() != target.GetSource().GetVolumeId() {
		return fmt.Errorf("%w: snapshots %q and %q are of different volumes", block.ErrInvalid, base.GetName(), target.GetName())
	}
	return c.stream(out.Context(), base.GetId(), target, in, func(ranges []*csispec.BlockMetadata) error {
		return out.Send(&csispec.GetMetadataDeltaResponse{
			BlockMetadataType: csispec.BlockMetadataType_VARIABLE_LENGTH, VolumeCapacityBytes: sizeOf(target), BlockMetadata: ranges,
		})
	})
}

// findComparable returns the snapshot that a field of a request names.
func (c *Controller) findComparable(ctx context.Context, field, id string) (*metapb.Volume, error) {
	if isHandle(id) {
		return nil, fmt.Errorf("%w: %s is a backup, whose blocks cannot be listed: use a VolumeSnapshotClass without %s",
			block.ErrPrecondition, field, backupTargetKey)
	}
	v, err := c.find(ctx, snapshot, id)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", field, err)
	}
	return v, nil
}

// rangeRequest is what both requests have in common.
type rangeRequest interface {
	GetStartingOffset() int64
	GetMaxResults() int32
}

// stream sends the ranges in which a snapshot may differ from a base or, without a base, may hold
// data. It sends at least one message for each page, because the driver ends a silent stream.
func (c *Controller) stream(ctx context.Context, baseID string, target *metapb.Volume, in rangeRequest, send func([]*csispec.BlockMetadata) error) error {
	start, limit := in.GetStartingOffset(), int(in.GetMaxResults())
	switch {
	case start < 0 || start > sizeOf(target):
		return fmt.Errorf("%w: starting_offset %d is not within the %d bytes of snapshot %q", block.ErrTooLarge, start, sizeOf(target), target.GetName())
	case limit < 0:
		return fmt.Errorf("%w: max_results is %d; it must not be negative", block.ErrInvalid, limit)
	case limit == 0 || limit > maxRanges:
		limit = maxRanges
	}
	var header int64 // CSI's offsets are those of the unlocked device
	if target.GetPolicy().GetEncrypted() {
		header = metapb.EncryptionHeaderSize
	}
	for page, err := range client.ChangePages(ctx, c.api, baseID, target.GetId(), header+start-start%block.SizeQuantum) {
		if err != nil {
			return err
		}
		messages := slices.Collect(slices.Chunk(joined(page.GetRanges(), header), limit))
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
func joined(page []*metapb.ChangedRange, header int64) (list []*csispec.BlockMetadata) {
	var last *csispec.BlockMetadata
	for _, r := range page {
		if offset := r.GetOffset() - header; last == nil || last.ByteOffset+last.SizeBytes != offset {
			last = &csispec.BlockMetadata{ByteOffset: offset}
			list = append(list, last)
		}
		last.SizeBytes += r.GetLength()
	}
	return list
}
