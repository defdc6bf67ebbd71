package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// appendLayer fixes the content of a logged snapshot. No write can begin meanwhile.
func (c *clone) appendLayer(x *index) {
	var held grid.Ranges
	for e := range c.extents {
		held.Add(x.rangeOf(e).Clip(grid.Range{End: c.limit}))
	}
	c.entry.cutting.Add(1)
	c.layer = c.history.chain.Append(c.Volume, grid.Ranges{{End: block.MaxVolumeSize}}.Without(held))
}

// link returns the place of the new image in a chain, if it has one.
func (c *clone) link() link {
	if c.layer == nil {
		return link{}
	}
	return link{chain: c.history.id, layer: uint32(c.layer.Number)}
}

// closeFiles ends the attempt's hold on its files or its layer. Called once, with c.turn held.
func (c *clone) closeFiles() {
	closeAll(c.img, c.sums)
	if c.reverts != nil {
		h := c.reverts.history
		h.retired.cutting.Add(-1)
		h.mayReclaim.Store(true)
	}
	if c.gone = true; c.layer != nil {
		c.entry.cutting.Add(-1)
	}
}

// syncFiles makes the data of a plain clone durable.
func (c *clone) syncFiles() error {
	if c.layer != nil {
		return nil
	}
	return errors.Join(c.img.Sync(), c.syncSums(), c.img.Evict())
}
