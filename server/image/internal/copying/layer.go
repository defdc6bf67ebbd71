package copying

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
)

// appendLayer fixes the content of a logged snapshot. No write can begin meanwhile.
func (c *clone) appendLayer(x *index.Index) {
	var held grid.Ranges
	for e := range c.Extents {
		held.Add(x.RangeOf(e).Clip(grid.Range{End: c.Limit}))
	}
	c.entry.Cloning.Add(1)
	c.layer = c.history.Chain.Append(c.Volume, grid.Ranges{{End: block.MaxVolumeSize}}.Without(held))
}

// link returns the place of the new image in a chain, if it has one.
func (c *clone) link() index.Link {
	if c.layer == nil {
		return index.Link{}
	}
	return index.Link{Chain: c.history.ID, Layer: uint32(c.layer.Number)}
}

// closeFiles ends the attempt's hold on its files or its layer. Called once, with c.turn held.
func (c *clone) closeFiles() {
	device.CloseAll(c.img, c.sums)
	if c.reverts != nil {
		h := c.reverts.History
		h.Retired.Cloning.Add(-1)
		h.MayReclaim.Store(true)
	}
	if c.gone = true; c.layer != nil {
		c.entry.Cloning.Add(-1)
	}
}

// syncFiles makes the data of a plain clone durable.
func (c *clone) syncFiles() error {
	if c.layer != nil {
		return nil
	}
	return errors.Join(c.img.Sync(), c.syncSums(), c.img.Evict())
}
