package storagenode

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/replica"
)

// A page of images ends with the image that reaches one of these limits.
const (
	imagePageBytes = 1 << 20
	imagePageTime  = time.Second
)

// listImages returns one page of a disk's images for the leader's inventory. It skips open and
// deleted volumes: they stay so within an epoch, so this server's state may lag.
func (s *diskSet) listImages(ctx context.Context, in *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error) {
	id, err := block.ParseUUID(in.GetDiskId())
	if err != nil {
		return nil, fmt.Errorf("disk id: %w", err)
	}
	if err := s.Readiness(); err != nil {
		return nil, err
	}
	disk := block.DiskID{UUID: id}
	volumes, err := s.store.Volumes(disk)
	if err != nil {
		return nil, err
	}
	view, began, bytes := s.machine.View(), time.Now(), 0
	out := &metapb.ListImagesResponse{}
	for _, volume := range volumes {
		_, deleted := view.Tombstone(volume)
		if vol := view.Volume(volume); deleted || vol != nil && vol.GetRecovery() == nil || volume.String() <= in.GetAfter() {
			continue
		}
		switch found, err := s.findImage(disk, volume); {
		case errors.Is(err, block.ErrCorrupt), errors.Is(err, block.ErrNotFound):
			s.log.Warn("the inventory skips an image that cannot be opened", "volume_id", volume.String(), "disk_id", disk.String(), "err", err)
		case err != nil:
			return nil, err
		default:
			out.Images, bytes = append(out.Images, found), bytes+proto.Size(found)
		}
		if bytes >= imagePageBytes || time.Since(began) >= imagePageTime {
			out.Next = volume.String()
			break
		}
	}
	return out, ctx.Err()
}

func (s *diskSet) findImage(disk block.DiskID, volume block.VolumeID) (*metapb.FoundImage, error) {
	f, err := s.store.Find(disk, volume)
	if err != nil {
		return nil, err
	}
	found := &metapb.FoundImage{
		VolumeId: volume.String(), Name: metapb.TruncateText(f.Description.Name),
		Current: f.Current, Content: uint64(f.Content), Sealed: uint64(f.Sealed), Size: f.Size, Stamp: uint64(f.Stamp),
	}
	for _, group := range f.Written {
		found.Written = append(found.Written, uint32(group))
	}
	for _, extent := range f.Lost {
		if _, written := slices.BinarySearch(f.Written, extent.GroupOf()); !written {
			found.Absent = append(found.Absent, uint32(extent.GroupOf()))
		}
	}
	found.Absent = slices.Compact(found.Absent)
	if f.Layout != nil {
		found.Layout, err = f.Layout.Encode()
	}
	return found, err
}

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
