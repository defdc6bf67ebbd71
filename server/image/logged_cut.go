package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// appendLayer fixes the content of a logged snapshot. Called with index.mu held.
func (c *clone) appendLayer(x *index) {
	var held chain.Ranges
	for e := range c.extents {
		held.Add(x.rangeOf(e).Clip(chain.Range{End: c.limit}))
	}
	c.holder.cutting.Add(1)
	c.layer = c.history.chain.Append(c.Volume, chain.Ranges{{End: block.MaxVolumeSize}}.Without(held))
}

// commitLayer makes the content of a logged snapshot durable.
func (i *Image) commitLayer(c *clone) error {
	if err := i.asBase().Sync(); err != nil {
		return err
	}
	return c.history.chain.Commit(i.asBase())
}

// link returns the place of the new image in a chain, if it has one.
func (c *clone) link() link {
	if c.layer == nil {
		return link{}
	}
	return link{c.history.id, c.layer.Number}
}

// closeFiles ends the attempt's hold on its files or its layer. Called once, with c.turn held.
func (c *clone) closeFiles() {
	closeAll(c.img, c.sums)
	if c.gone = true; c.layer != nil {
		c.holder.cutting.Add(-1)
	}
}

// syncFiles makes the data of a plain clone durable.
func (c *clone) syncFiles() error {
	if c.layer != nil {
		return nil
	}
	return errors.Join(c.img.Sync(), c.syncSums())
}
