package copying

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// Shared is what the copiers of one disk share.
type Shared struct {
	Histories *snapshot.Histories
	Replace   Replacer

	attempts atomic.Uint64 // clones started; gives each a unique directory name
	sharing  sharing
}

// Replacer makes room for the image of a new volume. It calls install once the volume of a clone has
// no image, and keeps that from being opened meanwhile. It gives up if may returns an error, which it
// must do after aborted is closed.
type Replacer func(clone block.Clone, aborted <-chan struct{}, may func() error, install func(*volume.Entry) error) error

// Copier makes the clones of one open image, and fills it. It is safe for concurrent use.
type Copier struct {
	*volume.Handle
	shared  *Shared
	content copyContent

	clonesMu sync.Mutex // taken after the index's turn, and before its mutex
	clones   []*clone   // those with a directory, and the last completed one
}

// copyContent is the steps of clones and fills that depend on how an image stores its content.
type copyContent interface {
	// plan completes a new attempt, before its point in time. earlier lists the volumes of
	// completed ones.
	plan(c *clone, earlier []block.VolumeID)
	// checksumsOn reports whether reads are verified. It must not block.
	checksumsOn() bool
	// giveExtent gives a clone what it needs before anything in an extent changes. Called with
	// c.turn held.
	giveExtent(c *clone, e block.ExtentIndex) error
	// giveData gives a clone the blocks of a range within one extent. Called with c.turn held.
	giveData(c *clone, r grid.Range) error
	// dataFinder returns a search for the first offset from off on that may have data. Its calls
	// must ascend. end is that of off's extent, and the result may lie beyond it.
	dataFinder() func(off, end int64) (int64, error)
	// commitGiven makes durable all that a clone has been given.
	commitGiven(c *clone) error
	// noteShared records that a completed clone may share blocks.
	noteShared()

	// executeFill executes a checked fill, and returns the blocks that it has written or that are
	// missing.
	executeFill(f fillRequest, relatives []block.VolumeID) (block.BlockSet, error)
}

// ForSource returns the copier of a plain image.
func (s *Shared) ForSource(i *snapshot.SourceImage) *Copier {
	return &Copier{Handle: i.Handle, shared: s, content: plainCopies{i, s}}
}

// ForLogged returns the copier of a logged snapshot.
func (s *Shared) ForLogged(l *snapshot.Logged) *Copier {
	return &Copier{Handle: l.Handle, shared: s, content: loggedCopies{l}}
}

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
