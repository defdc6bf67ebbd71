package image

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// chooseChain finds the chain of a logged snapshot. If its source is logged too, it gets an empty
// layer just before that one's, where adopting an extent copies nothing.
func (i *Image) chooseChain(c *clone) {
	if c.holder = i.disk.place(c.Volume); i.logged == nil {
		c.history = i.join(true)
		return
	}
	c.history = i.logged.history
	var older []block.VolumeID
	layers := c.history.chain.Layers()
	if at := slices.Index(layers, i.logged.layer); at > 0 {
		older = append(older, layers[at-1].Volume)
	}
	c.holder.cutting.Add(1)
	c.layer = c.history.chain.Insert(c.Volume, older)
}

// giveExtent gives a further layer the content of an extent. Called with c.turn held.
func (l *logged) giveExtent(c *clone, e block.ExtentIndex) error {
	return l.edit(func(b chain.Base) error {
		missing, err := c.layer.Adopt(b, l.layer, grid.Ranges{l.image.index.rangeOf(e)})
		if len(missing) > 0 {
			c.lose(e)
		}
		return err
	})
}

// appendLayer fixes the content of a logged snapshot. No write can begin meanwhile.
func (c *clone) appendLayer(x *index) {
	var held grid.Ranges
	for e := range c.extents {
		held.Add(x.rangeOf(e).Clip(grid.Range{End: c.limit}))
	}
	c.holder.cutting.Add(1)
	c.layer = c.history.chain.Append(c.Volume, grid.Ranges{{End: block.MaxVolumeSize}}.Without(held))
}

// commitLayer makes the content of a logged snapshot durable.
func (i *Image) commitLayer(c *clone) error {
	if i.logged != nil {
		return i.logged.commit()
	}
	if err := i.asBase().Sync(); err != nil {
		return err
	}
	if err := c.history.chain.Commit(i.asBase()); err != nil {
		return err
	}
	return i.storeTrust()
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
	if h := c.reverts; h != nil {
		h.retired.cutting.Add(-1)
		h.mayReclaim.Store(true)
	}
	if c.gone = true; c.layer != nil {
		c.holder.cutting.Add(-1)
	}
}

// syncFiles makes the data of a plain clone durable.
func (c *clone) syncFiles() error {
	if c.layer != nil {
		return nil
	}
	return errors.Join(c.img.Sync(), c.syncSums(), c.img.Evict())
}
