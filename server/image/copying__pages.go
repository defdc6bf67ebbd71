package image

import (
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// clonePages edits the checksums of one extent of a clone, whose turn must be held.
type clonePages struct {
	clone  *clone
	disk   *device
	layout sumLayout
	extent block.ExtentIndex
	blank  sumState // of the pages that are not stored
	stored *uint32  // see slot.paged
	data   []byte
}

// loadPages returns the checksums that the clone has so far.
func (c *clone) loadPages(e block.ExtentIndex) (_ *clonePages, err error) {
	r, l := c.extent(e), newSumLayout(c.disk.geometry)
	p := &clonePages{clone: c, disk: c.disk, layout: l, extent: e, blank: blankState(r.legacy), stored: &r.stored}
	if p.data, err = p.read(); err != nil {
		return nil, err
	}
	for number := l.first(e); number < l.first(e+1); number++ {
		if page := p.page(p.data, number); *p.stored&l.bit(number) == 0 {
			page.reset(p.blank)
		} else {
			page.salvage(number, destroyed)
		}
	}
	return p, nil
}

// read returns the extent's part of the file.
func (p *clonePages) read() ([]byte, error) {
	data := make([]byte, p.layout.perExtent*pageSize)
	if p.clone.sums == nil || *p.stored == 0 {
		return data, nil
	}
	return data, readUpTo(p.clone.sums, data, p.layout.first(p.extent)*pageSize)
}

func (p *clonePages) page(data []byte, number int64) *sumPage {
	return (*sumPage)(data[number%p.layout.perExtent*pageSize:])
}

// locate returns the page of a block, and its position there.
func (p *clonePages) locate(off int64) (*sumPage, int) {
	return p.page(p.data, p.layout.page(off)), int(off % p.layout.ExtentSize % pageSpan / grid.Grain)
}

func (p *clonePages) set(off int64, e entry) {
	if page, n := p.locate(off); page.get(n) != e {
		page.set(n, e)
		*p.stored |= p.layout.bit(p.layout.page(off))
	}
}

func (p *clonePages) setAll(r grid.Range, e entry) {
	if *p.stored == 0 && e == (entry{state: p.blank}) {
		return
	}
	for off := r.Off; off < r.End; off += grid.Grain {
		p.set(off, e)
	}
}

// noteData stores the pages of a range, like cachedPage.noteData.
func (p *clonePages) noteData(r grid.Range) {
	for n := p.layout.page(r.Off); p.blank == trusted && n <= p.layout.page(r.End-1); n++ {
		*p.stored |= p.layout.bit(n)
	}
}

// store writes the pages that differ from the file's, so that the others stay shared.
func (p *clonePages) store() error {
	old, err := p.read()
	for number := p.layout.first(p.extent); err == nil && number < p.layout.first(p.extent+1); number++ {
		page := p.page(p.data, number)
		if page.seal(number); *p.stored&p.layout.bit(number) == 0 || *page == *p.page(old, number) {
			continue
		}
		if err = p.clone.createSums(p.disk); err == nil {
			_, err = p.clone.sums.WriteAt(page[:], number*pageSize)
		}
	}
	return err
}

// compose sets the checksums of pieces. from is the base, or nil.
func (p *clonePages) compose(from *sourceImage, list []chain.Piece) error {
	for _, piece := range list {
		switch {
		case piece.Kind == chain.Zeros:
			p.setAll(piece.Range, entry{state: p.blank})
		case piece.Kind != chain.Inherited:
			p.setAll(piece.Range, entryOf(piece.Found()))
			p.noteData(piece.Range)
		case from == nil:
			p.setAll(piece.Range, entry{state: condemnedBlind})
		case !from.index.mayHaveSums():
			p.setAll(piece.Range, entry{state: absent})
		default:
			err := from.sums.each(piece.Off, piece.End, true, func(page *cachedPage) error {
				page.entries(piece.Off, piece.End, p.set)
				if r, changed := page.changedRange(); changed {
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
