package copying

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// assembly gives a clone at most block.MaxFill bytes that no single reflink can; see COPIES.md.
type assembly struct {
	clone  *clone
	extent block.ExtentIndex
	blocks chain.Blocks // those that were not read count as good
}

// assemble gives the clone the blocks of a range within one extent, by calls of supply. It gets the
// bad ones repaired in the clone, and through noteBad in the source.
func (c *clone) assemble(whole grid.Range, supply func(*assembly) error, noteBad func(chain.Blocks, grid.Ranges)) error {
	for r := range whole.Split(block.MaxFill) {
		if err := c.assemblePart(r, supply, noteBad); err != nil {
			return err
		}
	}
	return nil
}

func (c *clone) assemblePart(r grid.Range, supply func(*assembly) error, noteBad func(chain.Blocks, grid.Ranges)) error {
	blocks, free := chain.NewBlocks(r)
	defer free()
	clear(blocks.Found)
	a := assembly{clone: c, extent: c.disk.Geometry.Extent(r.Off), blocks: blocks}
	if err := supply(&a); err != nil {
		return err
	}
	c.from.Images.NoteLosses(c.Volume, chain.DamageIn(blocks, grid.Ranges{r}))
	noteBad(blocks, grid.Ranges{r})
	return a.recordDamage()
}

func (a *assembly) fromChain(layer *chain.Layer, b chain.Base) error {
	again := false
	return layer.View(grid.Ranges{a.blocks.Range()}, func(list []chain.Piece) error {
		if again {
			if err := a.undo(chain.Where(list, chain.Zeros, chain.Stored, chain.Lost)); err != nil {
				return err
			}
		}
		again = true
		shared, err := a.share(snapshot.Holding(b, a.extent), list)
		if err != nil {
			return err
		}
		// A good record's checksum also reveals damage later, so its shared block needs no read.
		unverified := slices.DeleteFunc(slices.Clone(list), func(p chain.Piece) bool {
			return p.Kind == chain.Zeros || p.Found().Condition == block.Good && len(grid.Ranges{p.Range}.Within(shared)) > 0
		})
		if err := chain.ReadPieces(b, a.blocks, unverified); err != nil {
			return err
		}
		return a.write(chain.Where(list, chain.Inherited, chain.Stored).Without(shared))
	})
}

// undo removes what the clone has of some blocks.
func (a *assembly) undo(set grid.Ranges) error {
	for _, r := range set {
		part := a.blocks.Part(r)
		part.Clear(block.Good)
		err := a.clone.img.PunchHole(r.Off, r.Len())
		if errors.Is(err, block.ErrUnsupported) {
			_, err = a.clone.img.WriteAt(part.Data, r.Off)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// share reflinks the pieces for which that is possible and worthwhile. from is the base, or nil.
func (a *assembly) share(from *snapshot.SourceImage, list []chain.Piece) (shared grid.Ranges, err error) {
	d, c := a.clone.disk, a.clone
	if !d.Reflink {
		return nil, nil
	}
	ample := sync.OnceValue(func() bool { return d.Space.FitsBelow(a.blocks.Range().Len(), fillmark.LowWater) })
	for _, s := range chain.Stretches(list) {
		if s.Len() < min(chain.MinShared, a.blocks.Range().Len()) && ample() {
			continue
		}
		if s.Reflink(c.img) == nil {
			shared.Add(s.Range)
		} else if err := a.undo(grid.Ranges{s.Range}); err != nil { // the copy finds out what is wrong
			return nil, err
		}
	}
	if from == nil {
		return shared, nil
	}
	inherited := chain.Where(list, chain.Inherited)
	for _, r := range inherited {
		if err := c.reflinkOrCopy(c.img, from.Data.Raw, r.Off, r.End); err != nil {
			return nil, err
		}
	}
	return shared.Union(inherited), nil
}

// write stores those blocks of a set that are not zeros.
func (a *assembly) write(set grid.Ranges) (err error) {
	d := a.clone.disk
	var data grid.Ranges
	for off := range set.Blocks {
		if content, _ := a.blocks.At(off); !grid.AllZeros(content) {
			data.Add(grid.WholeBlocks(off, grid.Grain))
		}
	}
	if data, err = a.shareWithClones(data); len(data) == 0 || err != nil {
		return err
	}
	if !d.Space.TakeBelow(data.Size(), fillmark.Limit) {
		return fmt.Errorf("%w: the clone needs a copy of blocks that the file system cannot share", block.ErrNoSpace)
	}
	defer d.Space.Give(data.Size(), true)
	for _, r := range data {
		if _, err := a.clone.img.WriteAt(a.blocks.Part(r).Data, r.Off); err != nil {
			return err
		}
	}
	a.clone.img.StartWriteBack(a.blocks.Off, int64(len(a.blocks.Data)))
	return nil
}

// recordDamage keeps the blocks that were found bad from passing for good ones in the clone.
func (a *assembly) recordDamage() error {
	c, worst := a.clone, snapshot.WorstOf(a.blocks)
	if worst == block.Unreadable && !c.checked {
		c.lose(a.extent)
	}
	if !worst.Bad() || !c.mayHaveSums {
		return nil
	}
	pages, err := c.loadPages(a.extent)
	if err != nil {
		return err
	}
	for k, found := range a.blocks.Found {
		off := a.blocks.Off + int64(k)*grid.Grain
		if page, n := pages.locate(off); found.Condition.Bad() && page.Get(n).State != sums.Trusted && !page.Get(n).Condemned() {
			pages.set(off, sums.EntryOf(found))
		}
	}
	return pages.store()
}

// lose leaves an extent for a resync to supply. Called with c.turn held.
func (c *clone) lose(e block.ExtentIndex) { c.extent(e).lost = true }

// earlierClones is how many relatives a clone compares before it copies.
const earlierClones = 4

// shareWithClones reflinks the blocks of a set that other clones have, and returns the rest.
func (a *assembly) shareWithClones(set grid.Ranges) (grid.Ranges, error) {
	if len(set) == 0 {
		return nil, nil
	}
	d, c, span := a.clone.disk, a.clone, a.blocks.Range()
	want := wantedContent{disk: d, off: span.Off, wanted: func(at int64, p []byte) bool { return bytes.Equal(p, a.blocks.Data[at:at+grid.Grain]) }}
	var missing block.BlockSet
	for off := range set.Blocks {
		missing.Add(off - span.Off)
	}
	var waited time.Duration
	for _, r := range c.from.shared.relativesHere(c.from.Images, c.chooseDonors()) {
		if missing.Empty() || waited >= relativesWait {
			break
		}
		for _, from := range awaitDonors(&waited, func() []donor { list, _ := openDonor(d, r.id.String(), span); return list }) {
			equal := want.in(from, missing, nil)
			err := want.reflink(c.img, from, equal)
			if _ = from.Close(); err != nil {
				return nil, err
			}
			if !equal.Empty() { // the donor may have changed since the comparison
				missing = missing.Without(want.in(c.img, equal, nil))
				r.entry.NoteReflinkIn(span)
			}
		}
	}
	return grid.RangesOf(missing, span.Off), nil
}

// chooseDonors returns the first of a clone's donors that are thin, plain images. A preallocated
// one would have to copy the shared blocks back. Called with c.turn held.
func (c *clone) chooseDonors() []block.VolumeID {
	for ; len(c.donors) > 0 && len(c.chosen) < earlierClones; c.donors = c.donors[1:] {
		_ = c.disk.InDir(c.donors[0].String(), func(dir vfs.Dir) error {
			_, err := dir.Stat(datafile.FileName)
			if desc, _ := volume.ReadDescription(dir); err == nil && !desc.Preallocated() {
				c.chosen = append(c.chosen, c.donors[0])
			}
			return err
		})
	}
	return c.chosen
}
