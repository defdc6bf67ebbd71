package copying

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
)

// plainCopies is the copyContent of a plain image.
type plainCopies struct {
	*snapshot.SourceImage
	shared *Shared
}

func (i plainCopies) plan(c *clone, _ []block.VolumeID) {
	if c.Snapshot {
		c.history = i.Join(true)
	}
}

func (i plainCopies) checksumsOn() bool { return i.Sums.On() }

// giveExtent shares the extent's checksums.
func (i plainCopies) giveExtent(c *clone, e block.ExtentIndex) error {
	err := i.Sums.TouchUncertain(e)
	if err == nil {
		err = i.Sums.FlushExtent(e)
	}
	legacy, stored, uncertain := i.Coverage.PagesOf(e)
	if err == nil && uncertain { // a page was dropped
		err = block.ErrNoSpace
	}
	if c.cover(e, legacy, stored); err != nil || stored == 0 {
		return err
	}
	return c.reflinkSums(i.Sums, e)
}

func (i plainCopies) giveData(c *clone, r grid.Range) error {
	if i.Disk.Reflink {
		return c.reflinkOrCopy(c.img, i.Data.Raw, r.Off, r.End)
	}
	return c.assemble(r, i.copyInto, func(b chain.Blocks, set grid.Ranges) { i.Images.NoteLosses(i.ID, chain.DamageIn(b, set)) })
}

func (i plainCopies) copyInto(a *assembly) error {
	err := snapshot.ReadDataFile(i.Disk, i.Data.Raw, []chain.Blocks{a.blocks})
	if err == nil && i.Sums.On() {
		err = i.AsBase().CompareSums(a.blocks) // an extent that is leaving is no longer held
	}
	if err != nil {
		return err
	}
	return a.write(grid.Ranges{a.blocks.Range()})
}

func (i plainCopies) dataFinder() func(off, end int64) (int64, error) {
	f := &datafile.Finder{File: i.Data.Raw}
	return func(off, end int64) (int64, error) { return f.From(i.SkipBlank(off, end)) }
}

func (i plainCopies) commitGiven(c *clone) error {
	if err := i.Sync(); err != nil { // reports a failed write-back, after which the reflinks share stale blocks
		return err
	}
	if err := i.Sums.Sync(); err != nil || !c.Snapshot {
		return err
	}
	if err := i.AsBase().Sync(); err != nil {
		return err
	}
	if err := c.history.Chain.Commit(i.AsBase()); err != nil {
		return err
	}
	return i.StoreTrust()
}

func (i plainCopies) noteShared() { i.Entry.Reflinks.Add(1) }

func (i plainCopies) executeFill(f fillRequest, relatives []block.VolumeID) (block.BlockSet, error) {
	s := &filling{fillRequest: f, image: i.SourceImage, shared: i.shared}
	err := s.execute(relatives)
	return s.missing, err
}
