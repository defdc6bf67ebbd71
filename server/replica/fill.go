package replica

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// Fill gives a range of a replica that is not in sync its content, sharing blocks with the volume's
// relatives on this disk; see image.Image.Fill.
func (c *Copy) Fill(f *block.Fill) (written block.BlockSet, err error) {
	err = c.use(f.Generation, func(img *image.Image) error {
		written, err = img.Fill(f, c.relatives())
		return c.noteSpace(err)
	})
	return written, err
}

// Offer is a Fill by checksums alone; see image.Image.Offer.
func (c *Copy) Offer(f *block.Fill, seed uint64, sums []uint64) (missing block.BlockSet, err error) {
	err = c.use(f.Generation, func(img *image.Image) error {
		missing, err = img.Offer(f, seed, sums, c.relatives())
		return c.noteSpace(err)
	})
	return missing, err
}

// IsHole reports whether a range has no allocated data. It returns the same errors as Read.
func (c *Copy) IsHole(g block.Generation, off, length int64) (hole bool, err error) {
	err = c.use(g, func(img *image.Image) error {
		hole, err = img.IsHole(off, length)
		return c.rangeError(err)
	})
	return hole, err
}

// SuggestRelatives supplies the relatives that a remote primary knows of. A server that has just
// returned may resync snapshots before its own metadata lists them.
func (c *Copy) SuggestRelatives(ids []block.VolumeID) { c.suggested.Store(&ids) }

func (c *Copy) relatives() []block.VolumeID {
	known := c.store.cfg.Relatives(c.desc.ID)
	suggested := c.suggested.Load()
	if suggested == nil {
		return known
	}
	listed := make(map[block.VolumeID]bool, len(known))
	for _, id := range known {
		listed[id] = true
	}
	var unknown []block.VolumeID
	for _, id := range *suggested {
		if !listed[id] {
			unknown = append(unknown, id)
		}
	}
	return append(unknown, known...)
}
