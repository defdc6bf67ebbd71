package storagenode

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/replica"
)

// diffImages answers the leader's request to compare two images on a local disk.
func (s *Server) diffImages(ctx context.Context, in *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error) {
	if err := s.Readiness(); err != nil { // the service starts before the disks
		return nil, err
	}
	id, err := block.ParseUUID(in.GetDiskId())
	if err != nil {
		return nil, fmt.Errorf("disk id: %w", err)
	}
	disk := block.DiskID{UUID: id}
	img, err := inSyncImage(in.GetImage())
	if err != nil {
		return nil, err
	}
	var base replica.InSyncImage
	if in.GetBase() != nil {
		if base, err = inSyncImage(in.GetBase()); err != nil {
			return nil, err
		}
	}
	m, err := block.NewChangeMap(in.GetOffset(), in.GetLength())
	if err != nil {
		return nil, err
	}
	if in.GetFindLost() {
		lost, err := s.store.HasLostBlocks(disk, img, in.GetOffset(), in.GetLength())
		return &metapb.DiffImagesResponse{Lost: lost}, err
	}
	if in.GetDirty() {
		err = s.store.MarkBehind(disk, img, m)
	} else {
		err = s.store.Diff(ctx, disk, base, img, m)
	}
	if err != nil {
		return nil, err
	}
	return &metapb.DiffImagesResponse{Ranges: metapb.ChangedRanges(m)}, nil
}

func inSyncImage(ref *metapb.ImageRef) (replica.InSyncImage, error) {
	id, err := metapb.ParseVolumeID("volume id", ref.GetVolumeId())
	return replica.InSyncImage{Volume: id, Admitted: block.Generation(ref.GetAdmittedGeneration()), Stamp: block.Stamp(ref.GetStamp())}, err
}
