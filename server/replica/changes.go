package replica

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// InSyncImage names an image that the metadata lists as in sync.
type InSyncImage struct {
	Volume   block.VolumeID
	Admitted block.Generation
	Stamp    block.Stamp
}

// Diff marks the blocks of m in which a snapshot's image may differ from that of base on the same
// disk; the zero base stands for zeros. The result holds only if both replicas were in sync
// throughout the call, which the caller must verify afterwards; see CHANGES.md.
func (s *Store) Diff(ctx context.Context, disk block.DiskID, base, snapshot InSyncImage, m *block.ChangeMap) error {
	img, err := s.inSyncImage(disk, snapshot)
	if err != nil {
		return err
	}
	var old *image.Image
	if !base.Volume.IsZero() {
		if old, err = s.inSyncImage(disk, base); err != nil {
			return err
		}
	}
	return img.Diff(ctx, old, m)
}

// MarkChanged is Diff for a snapshot and a baseline; see image.Image.MarkChanged.
func (s *Store) MarkChanged(disk block.DiskID, since block.Baseline, snapshot InSyncImage, m *block.ChangeMap) error {
	img, err := s.inSyncImage(disk, snapshot)
	if err != nil {
		return err
	}
	return img.MarkChanged(since, m)
}

// MarkBehind marks the blocks of m in which an image may differ from its volume's other replicas.
func (s *Store) MarkBehind(disk block.DiskID, of InSyncImage, m *block.ChangeMap) error {
	img, err := s.inSyncImage(disk, of)
	if err == nil {
		img.MarkBehind(m)
	}
	return err
}

func (s *Store) inSyncImage(disk block.DiskID, want InSyncImage) (*image.Image, error) {
	d, err := s.onlineDisk(disk)
	if err != nil {
		return nil, err
	}
	img, err := d.Image(want.Volume)
	if err == nil && img.Content() < want.Admitted {
		return nil, fmt.Errorf("%w: disk %s has volume %s as of generation %d, but was admitted in generation %d",
			block.ErrStale, disk, want.Volume, img.Content(), want.Admitted)
	}
	if err == nil && img.Stamp() < want.Stamp {
		return nil, fmt.Errorf("%w: disk %s was rolled back: it has volume %s with stamp %d, but once stored stamp %d",
			block.ErrStale, disk, want.Volume, img.Stamp(), want.Stamp)
	}
	return img, err
}
