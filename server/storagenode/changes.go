package storagenode

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/replica"
)

// diffImages answers the leader's request to compare two images on a local disk.
func (s *diskSet) diffImages(ctx context.Context, in *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error) {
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
	switch {
	case in.GetFindLost():
		return s.findLost(disk, img, in.GetOffset(), in.GetOffset()+in.GetLength())
	case in.GetDirty():
		err = s.store.MarkBehind(disk, img, m)
	case in.GetRecorded():
		err = s.store.MarkChanged(disk, block.Baseline{Snapshot: base.Volume, Generation: base.Admitted}, img, m)
	default:
		err = s.store.Diff(ctx, disk, base, img, m)
	}
	if err != nil {
		return nil, err
	}
	return &metapb.DiffImagesResponse{Ranges: metapb.ChangedRanges(m)}, nil
}

// A rotating disk needs minutes for a range of scattered blocks, and the leader gives up on a silent
// disk after 30 s. So findLost works in steps, and answers early with the range that is left.
const (
	findLostStep = 4 << 20
	findLostTime = 5 * time.Second
)

func (s *diskSet) findLost(disk block.DiskID, img replica.InSyncImage, off, end int64) (*metapb.DiffImagesResponse, error) {
	r := new(metapb.DiffImagesResponse)
	for began := time.Now(); off < end && time.Since(began) < findLostTime; {
		length := min(findLostStep-off%findLostStep, end-off)
		lost, err := s.store.HasLostBlocks(disk, img, off, length)
		if err != nil {
			return nil, err
		}
		r.Lost, off = r.Lost || lost, off+length
	}
	r.Unchecked = end - off
	return r, nil
}

func inSyncImage(ref *metapb.ImageRef) (replica.InSyncImage, error) {
	id, err := metapb.ParseVolumeID("volume id", ref.GetVolumeId())
	return replica.InSyncImage{Volume: id, Admitted: block.Generation(ref.GetAdmittedGeneration()), Stamp: block.Stamp(ref.GetStamp())}, err
}
