package controller

import (
	"context"

	"github.com/gabion-storage/gabion/server/block"
)

// rebinder is a VolumeService whose volumes can be undeleted.
type rebinder interface {
	// Rebind gives the wish's name to the undeleted volume that waits for its claim. A repeated call
	// returns the same volume. ErrNotFound: there is none.
	Rebind(ctx context.Context, w Wish) (Volume, error)
}

// undeleted returns the volume that an operator has undeleted for a claim, or ErrNotFound. It wins
// over a data source or a backup, which describe only how the claim once began.
func (c *Controller) undeleted(ctx context.Context, w Wish, sizes span) (Volume, error) {
	service, ok := c.volumes.(rebinder)
	if !ok || w.Claim.Name == "" {
		return Volume{}, block.ErrNotFound
	}
	switch v, err := service.Rebind(ctx, w); {
	case err != nil || sizes.has(v.Size):
		return v, err
	case v.Size < w.Size:
		return c.volumes.ResizeVolume(ctx, v.ID, w.Size)
	default:
		return v, outOfRange("the undeleted volume %q has %s, which exceeds the requested limit", v.Name, block.FormatSize(v.Size))
	}
}
