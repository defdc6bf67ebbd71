package image

import (
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// plainCopies is the copyContent of a plain image.
type plainCopies struct {
	*sourceImage
	shared *copyShared
}

func (i plainCopies) plan(c *clone, _ []block.VolumeID) {
	if c.Logged {
		c.history = i.join(true)
	}
}

func (i plainCopies) checksumsOn() bool { return i.sums.on() }

// giveExtent shares the extent's checksums.
func (i plainCopies) giveExtent(c *clone, e block.ExtentIndex) error {
	err := i.sums.touchUncertain(e)
	if err == nil {
		err = i.sums.flushExtent(e)
	}
	legacy, stored, uncertain := i.index.pagesOf(e)
	if err == nil && uncertain { // a page was dropped
		err = block.ErrNoSpace
	}
	if c.cover(e, legacy, stored); err != nil || stored == 0 {
		return err
	}
	return c.reflinkSums(i.sums, e)
}

func (i plainCopies) giveData(c *clone, r grid.Range) error {
	if i.disk.reflink {
		return c.reflinkOrCopy(c.img, i.img, r.Off, r.End)
	}
	return c.assemble(r, i.copyInto, func(b chain.Blocks, set grid.Ranges) { i.images.noteLosses(i.id, chain.DamageIn(b, set)) })
}

func (i plainCopies) copyInto(a *assembly) error {
	err := readDataFile(i.disk, i.img, []chain.Blocks{a.blocks})
	if err == nil && i.sums.on() {
		err = i.asBase().compareSums(a.blocks) // an extent that is leaving is no longer held
	}
	if err != nil {
		return err
	}
	return a.write(grid.Ranges{a.blocks.Range()})
}

func (i plainCopies) dataFinder() func(off, end int64) (int64, error) {
	f := &dataFinder{file: i.img}
	return func(off, end int64) (int64, error) { return f.from(i.skipBlank(off, end)) }
}

func (i plainCopies) commitGiven(c *clone) error {
	if err := i.sync(); err != nil { // reports a failed write-back, after which the reflinks share stale blocks
		return err
	}
	if err := i.sums.sync(); err != nil || !c.Logged {
		return err
	}
	if err := i.asBase().Sync(); err != nil {
		return err
	}
	if err := c.history.chain.Commit(i.asBase()); err != nil {
		return err
	}
	return i.storeTrust()
}

func (i plainCopies) noteShared() { i.entry.reflinks.Add(1) }

func (i plainCopies) executeFill(f fillRequest, relatives []block.VolumeID) (block.BlockSet, error) {
	s := &filling{fillRequest: f, image: i.sourceImage, shared: i.shared}
	err := s.execute(relatives)
	return s.missing, err
}
