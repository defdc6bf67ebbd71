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
