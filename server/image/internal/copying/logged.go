package copying

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
)

// loggedCopies is the copyContent of a logged snapshot.
type loggedCopies struct{ *snapshot.Logged }

func (l loggedCopies) plan(c *clone, earlier []block.VolumeID) {
	c.perExtent, c.donors = true, l.donorsFor(c.Clone, earlier)
	if c.Snapshot {
		l.insertLayer(c)
	}
	// Until a revert ends, the disk does not reclaim the retired base, which would fragment it.
	if !c.Snapshot && c.Volume == l.History.ID.Source {
		c.reverts, c.history = l.Logged, l.History
		l.History.Retired.Cloning.Add(1)
		l.Disk.LendBallast() // for the attempt's directory
	}
}

// donorsFor returns the volumes that may have the blocks which a clone would copy from logs, the
// most likely first. That is the last clone, which the caller's metadata may not list yet.
func (l loggedCopies) donorsFor(clone block.Clone, earlier []block.VolumeID) []block.VolumeID {
	if !l.Disk.Reflink {
		return nil
	}
	ids := slices.DeleteFunc(earlier, func(id block.VolumeID) bool { return slices.Contains(clone.Relatives, id) })
	// The base has overwritten those blocks.
	return slices.DeleteFunc(append(ids, clone.Relatives...), func(id block.VolumeID) bool { return id == l.History.ID.Source })
}

// insertLayer gives a further snapshot an empty layer just before this one's, where adopting an
// extent copies nothing.
func (l loggedCopies) insertLayer(c *clone) {
	var older []block.VolumeID
	layers := l.History.Chain.Layers()
	if at := slices.Index(layers, l.Layer); at > 0 {
		older = append(older, layers[at-1].Volume)
	}
	c.entry.Cloning.Add(1)
	c.history, c.layer = l.History, l.History.Chain.Insert(c.Volume, older)
}

func (l loggedCopies) checksumsOn() bool { return l.Verifies.Load() }

// giveExtent gives a further layer the content of an extent, and any other clone its checksums.
func (l loggedCopies) giveExtent(c *clone, e block.ExtentIndex) error {
	if !c.Snapshot {
		return l.composeSums(c, e)
	}
	return l.Edit(func(b chain.Base) error {
		missing, err := c.layer.Adopt(b, l.Layer, grid.Ranges{l.Index.RangeOf(e)})
		if len(missing) > 0 {
			c.lose(e)
		}
		return err
	})
}

// composeSums gives a clone the checksums of an extent. It reads no data.
func (l loggedCopies) composeSums(c *clone, e block.ExtentIndex) error {
	c.cover(e, !c.checked, 0)
	p, err := c.loadPages(e)
	if err != nil {
		return err
	}
	return l.History.Borrow(func(b chain.Base) error {
		from := snapshot.Holding(b, e)
		for r := range l.Index.RangeOf(e).Split(snapshot.LoggedStep) {
			if err := l.Layer.View(grid.Ranges{r}, func(list []chain.Piece) error { return p.compose(snapshot.Holding(b, e), list) }); err != nil {
				return err
			}
		}
		if from != nil && c.disk.Reflink && *p.stored != 0 {
			if err := device.OnlyIO(c.reflinkSums(from.Sums, e)); err != nil {
				return err
			}
		}
		return p.store()
	})
}

func (l loggedCopies) giveData(c *clone, r grid.Range) error {
	return c.assemble(r, func(a *assembly) error {
		return l.History.Borrow(func(b chain.Base) error { return a.fromChain(l.Layer, b) })
	}, l.NoteBad)
}

func (l loggedCopies) dataFinder() func(off, end int64) (int64, error) {
	f := &loggedFinder{logged: l.Logged}
	return func(off, _ int64) (int64, error) { return f.from(off) }
}

// commitGiven commits even if the snapshot has no unsynced write, because edits for other volumes
// may have left its blocks unsynced.
func (l loggedCopies) commitGiven(*clone) error {
	if err := cmp.Or(l.Sync(), l.Disk.Err()); err != nil {
		return err
	}
	return l.Commit()
}

func (l loggedCopies) noteShared() {
	l.Entry.Reflinks.Add(1)
	l.Images.EntryFor(l.History.ID.Source).Reflinks.Add(1) // it may share blocks of the base too
}

func (l loggedCopies) executeFill(f fillRequest, _ []block.VolumeID) (block.BlockSet, error) {
	return l.Fill(f.Fill, f.write, f.wanted)
}

// loggedFinder is a dataFinder for a logged snapshot. It may stop short of the data.
type loggedFinder struct {
	logged *snapshot.Logged
	end    int64       // of the last search
	data   grid.Ranges // that it has found
}

func (f *loggedFinder) from(off int64) (int64, error) {
	if off >= f.end {
		r := grid.Range{Off: off, End: (off/snapshot.LoggedStep + 1) * snapshot.LoggedStep}
		holes, err := f.logged.Holes(r)
		if err != nil {
			return 0, err
		}
		f.end, f.data = r.End, grid.Ranges{r}.Without(holes)
	}
	for ; len(f.data) > 0; f.data = f.data[1:] {
		if f.data[0].End > off {
			return max(off, f.data[0].Off), nil
		}
	}
	return f.end, nil
}
