package controller

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
)

// rebinder is a VolumeService in which a volume can wait for a claim.
type rebinder interface {
	// Rebind gives the wish's name to the volume that waits for its claim. It refuses one that did not
	// come from the wish's Source or Restore. A repeated call returns the same volume. ErrNotFound:
	// there is none.
	Rebind(ctx context.Context, w Wish) (Volume, error)
}

// waiting returns the volume that an operator has undeleted for a claim or assigned to it, or
// ErrNotFound.
func (c *Controller) waiting(ctx context.Context, w Wish, sizes span) (Volume, error) {
	service, ok := c.volumes.(rebinder)
	if !ok || w.Claim.Name == "" {
		return Volume{}, block.ErrNotFound
	}
	if w.Restore.ID == latest { // that asks for the claim's current data, which the operator has chosen
		w.Restore = Backup{}
	}
	switch v, err := service.Rebind(ctx, w); {
	case err != nil || sizes.has(v.Size):
		return v, err
	case v.Size < w.Size:
		return c.volumes.ResizeVolume(ctx, v.ID, w.Size)
	default:
		return v, outOfRange("volume %q, which waited for the claim, has %s, and that exceeds the requested limit", v.Name, block.FormatSize(v.Size))
	}
}
