package replica

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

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
