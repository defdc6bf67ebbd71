package replica

import (
	"context"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// StoreLayout durably replaces the replica's layout record; see image.Image.StoreLayout. A nil
// layout stands for one that was too large to send, and yields ErrTooLarge.
func (rep *Replica) StoreLayout(_ context.Context, g block.Generation, l *block.Layout) error {
	return rep.use(g, func(img *image.Image) error {
		switch {
		case l == nil:
			if err := img.AbandonLayout(); err != nil {
				return err
			}
			return rep.wrap("store the layout record of", block.ErrTooLarge)
		case l.Generation != g:
			return rep.wrap("store the layout record of", fmt.Errorf("%w: it is of generation %d, not %d", block.ErrInvalid, l.Generation, g))
		}
		return img.StoreLayout(l)
	})
}

// Finding is what one disk has of one volume.
type Finding struct {
	block.Evidence
	Sealed block.Generation // the highest generation that the image has seen
	Size   int64            // bytes
	// Description is volume.json. It is zero if that file is missing or damaged.
	Description image.Description
	// Written lists the extent groups that may have data here, except unsettled migrations.
	Written []block.GroupIndex
	// Lost lists the extents that the image's own layout record places here, and that it lacks.
	Lost []block.ExtentIndex
}

// Volumes lists the volumes that have an image on a disk, in order. ErrUnavailable means that the
// disk is not on this node or has failed.
func (s *Store) Volumes(disk block.DiskID) ([]block.VolumeID, error) {
	d, err := s.onlineDisk(disk)
	if err != nil {
		return nil, err
	}
	return d.Images(), nil
}

// Find reads a volume's image on a disk, without sealing or creating it. Besides the errors of
// Volumes, it returns ErrNotFound if there is no image, and ErrCorrupt if it cannot be opened.
func (s *Store) Find(disk block.DiskID, volume block.VolumeID) (Finding, error) {
	d, err := s.onlineDisk(disk)
	if err != nil {
		return Finding{}, err
	}
	img, err := d.Image(volume)
	if err != nil {
		return Finding{}, err
	}
	f := Finding{Sealed: img.Generation(), Size: img.Size()}
	if f.Evidence, err = img.Evidence(); err != nil {
		return Finding{}, err
	}
	if desc, ok := img.Description(); ok {
		f.Description = desc
	}
	if f.Layout != nil {
		f.Lost = img.Lost(f.Layout.ExtentGroupsOn(disk))
	}
	_, written, err := img.Unsettled(nil, 0)
	for _, e := range written {
		f.Written = append(f.Written, e.GroupOf())
	}
	slices.Sort(f.Written)
	f.Written = slices.Compact(f.Written)
	return f, err
}

func (s *Store) onlineDisk(id block.DiskID) (*image.Disk, error) {
	for _, d := range s.online() {
		if d.ID() == id {
			return d, nil
		}
	}
	return nil, fmt.Errorf("%w: disk %s is not on this node, or has failed", block.ErrUnavailable, id)
}

// StoreStamp durably raises the replica's stamp; see server/primary/STAMPS.md.
func (rep *Replica) StoreStamp(_ context.Context, g block.Generation, s block.Stamp) error {
	return rep.use(g, func(img *image.Image) error { return img.StoreStamp(s) })
}

// Predating lists the disks whose image of a volume is older than a generation or a stamp that the
// metadata knows. Such an image is no evidence of outdated metadata: its disk may have been rolled
// back to a time before the volume moved away.
func (s *Store) Predating(id block.VolumeID, g block.Generation, stamp block.Stamp) (disks []block.DiskID) {
	for _, d := range s.online() {
		if img, err := d.Image(id); err == nil && (img.Generation() < g || img.Stamp() > 0 && img.Stamp() < stamp) {
			disks = append(disks, d.ID())
		}
	}
	return disks
}
