package copying

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
)

// clonePages edits the checksums of one extent of a clone, whose turn must be held.
type clonePages struct {
	clone  *clone
	layout index.PageLayout
	extent block.ExtentIndex
	blank  sums.State // of the pages that are not stored
	stored *uint32    // see Slot.Paged
	data   []byte
}

// loadPages returns the checksums that the clone has so far.
func (c *clone) loadPages(e block.ExtentIndex) (_ *clonePages, err error) {
	r, l := c.extent(e), index.NewPageLayout(c.disk.Geometry)
	p := &clonePages{clone: c, layout: l, extent: e, blank: sums.BlankState(r.legacy), stored: &r.stored}
	if p.data, err = p.read(); err != nil {
		return nil, err
	}
	for number := l.First(e); number < l.First(e+1); number++ {
		if page := p.page(p.data, number); *p.stored&l.Bit(number) == 0 {
			page.Reset(p.blank)
		} else {
			page.Salvage(number, sums.Destroyed)
		}
	}
	return p, nil
}

// read returns the extent's part of the file.
func (p *clonePages) read() ([]byte, error) {
	data := make([]byte, p.layout.PerExtent*index.PageSize)
	if p.clone.sums == nil || *p.stored == 0 {
		return data, nil
	}
	return data, device.ReadUpTo(p.clone.sums, data, p.layout.First(p.extent)*index.PageSize)
}

func (p *clonePages) page(data []byte, number int64) *sums.StoredPage {
	return (*sums.StoredPage)(data[number%p.layout.PerExtent*index.PageSize:])
}

// locate returns the page of a block, and its position there.
func (p *clonePages) locate(off int64) (*sums.StoredPage, int) {
	return p.page(p.data, p.layout.Page(off)), int(off % p.layout.ExtentSize % index.PageSpan / grid.Grain)
}

func (p *clonePages) set(off int64, e sums.Entry) {
	if page, n := p.locate(off); page.Get(n) != e {
		page.Set(n, e)
		*p.stored |= p.layout.Bit(p.layout.Page(off))
	}
}

func (p *clonePages) setAll(r grid.Range, e sums.Entry) {
	if *p.stored == 0 && e == (sums.Entry{State: p.blank}) {
		return
	}
	for off := r.Off; off < r.End; off += grid.Grain {
		p.set(off, e)
	}
}

// noteData stores the pages of a range, like sums.Page.NoteData.
func (p *clonePages) noteData(r grid.Range) {
	for n := p.layout.Page(r.Off); p.blank == sums.Trusted && n <= p.layout.Page(r.End-1); n++ {
		*p.stored |= p.layout.Bit(n)
	}
}

// store writes the pages that differ from the file's, so that the others stay shared.
func (p *clonePages) store() error {
	old, err := p.read()
	for number := p.layout.First(p.extent); err == nil && number < p.layout.First(p.extent+1); number++ {
		page := p.page(p.data, number)
		if page.Seal(number); *p.stored&p.layout.Bit(number) == 0 || *page == *p.page(old, number) {
			continue
		}
		if err = p.clone.createSums(); err == nil {
			_, err = p.clone.sums.WriteAt(page[:], number*index.PageSize)
		}
	}
	return err
}

// compose sets the checksums of pieces. from is the base, or nil.
func (p *clonePages) compose(from *snapshot.SourceImage, list []chain.Piece) error {
	for _, piece := range list {
		switch {
		case piece.Kind == chain.Zeros:
			p.setAll(piece.Range, sums.Entry{State: p.blank})
		case piece.Kind != chain.Inherited:
			p.setAll(piece.Range, sums.EntryOf(piece.Found()))
			p.noteData(piece.Range)
		case from == nil:
			p.setAll(piece.Range, sums.Entry{State: sums.CondemnedBlind})
		case !from.Coverage.MayHaveSums():
			p.setAll(piece.Range, sums.Entry{State: sums.Absent})
		default:
			err := from.Sums.Each(piece.Off, piece.End, true, func(page *sums.Page) error {
				page.Entries(piece.Off, piece.End, p.set)
				if r, changed := page.ChangedRange(); changed {
					p.noteData(r)
				}
				return nil
			})
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// cover records which checksums the clone has of an extent. Called with c.turn held.
func (c *clone) cover(e block.ExtentIndex, legacy bool, stored uint32) {
	r := c.extent(e)
	r.legacy, r.stored = r.legacy || legacy, stored
}

// createSums creates the clone's head.sum, unless it has one.
func (c *clone) createSums() (err error) {
	if c.sums == nil {
		c.sums, err = c.disk.OpenFile(c.dir, sums.FileName, vfs.Create|vfs.Exclusive)
	}
	return err
}

// reflinkSums shares an extent's pages. Those that a damaged head.sum lacks are damaged in the
// clone too.
func (c *clone) reflinkSums(from *sums.Sums, e block.ExtentIndex) error {
	source := from.File()
	if source == nil {
		return nil
	}
	info, err := source.Stat()
	if err != nil {
		return err
	}
	l := from.Layout
	off, end := l.First(e)*index.PageSize, min(grid.Down(info.Size), l.First(e+1)*index.PageSize)
	if end <= off {
		return nil
	}
	if err := c.createSums(); err != nil {
		return err
	}
	return c.reflinkOrCopy(c.sums, source, off, end)
}

func (c *clone) syncSums() error {
	if c.sums == nil {
		return nil
	}
	return c.sums.Sync()
}
