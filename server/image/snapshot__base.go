package image

import (
	"bytes"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// base implements chain.Base. It uses the stored checksums whatever the image's mode, which is off
// until a seal.
type base struct {
	image *sourceImage
	file  vfs.File // head.img
}

// asBase returns the view of the image that its chain uses.
func (i *sourceImage) asBase() base { return base{i, i.img} }

// noteReflink records that another image may share blocks of the base.
func (h *history) noteReflink() { h.images.entryFor(h.id.source).reflinks.Add(1) }

func (b base) Read(parts []chain.Blocks) error {
	if len(parts) == 0 {
		return nil
	}
	i := b.image
	for _, part := range parts {
		i.sums.prefetch(part.Off, int64(len(part.Data)))
	}
	if err := readDataFile(i.disk, b.file, parts); err != nil {
		return err
	}
	for _, part := range parts {
		for r := range part.Range().Split(i.index.geometry.ExtentSize) {
			if err := b.classify(part.Part(r)); err != nil {
				return err
			}
		}
	}
	return nil
}

// classify completes the descriptions of blocks within one extent. It counts no corrupt block, because
// a concurrent write looks the same.
func (b base) classify(part chain.Blocks) error {
	x, r := b.image.index, part.Range()
	if !x.holds(x.geometry.Extent(r.Off)) {
		part.Clear(block.Unreadable)
		return nil
	}
	if !x.mayHaveSums() {
		return nil
	}
	return b.compareSums(part)
}

// compareSums is classify for blocks that the file is known to have.
func (b base) compareSums(part chain.Blocks) error {
	r := part.Range()
	return b.image.sums.each(r.Off, r.End, false, func(p *cachedPage) error {
		p.entries(r.Off, r.End, func(at int64, e entry) {
			_, found := part.At(at)
			e.describe(found)
		})
		return nil
	})
}

func (b base) Probe(r grid.Range) (chain.Kind, int64, error) {
	i, e := b.image, b.image.index.geometry.Extent(r.Off)
	if r = r.Clip(i.index.rangeOf(e)); !i.index.holds(e) {
		return chain.Lost, r.End, nil
	}
	next, hole, err := i.piece(r.Off, r.End)
	if err != nil {
		return 0, 0, i.readFailed(r.Off, r.Len(), err)
	}
	if hole = hole && grid.Down(next) > r.Off; hole && i.index.mayHaveSums() {
		next, hole, err = i.sums.storedHoleEnd(r.Off, grid.Down(next), mayBeHole)
	}
	if hole {
		return chain.Zeros, grid.Down(next), err
	}
	return chain.Inherited, grid.Up(next), err
}

// Drain refuses everything during a revert, which may cut off blocks that it has already saved.
func (b base) Drain(r grid.Range) bool { return !b.image.reverting() && b.drain(r) }

// drain refuses an extent that was never written, because that is deallocated without being kept.
func (b base) drain(r grid.Range) bool {
	x := b.image.index
	e := x.geometry.Extent(r.Off)
	if !x.present(e) {
		return false
	}
	usable, err := x.extentsWhere([]block.ExtentIndex{e}, func(r slot) bool { return x.present(e) && r.flags&written != 0 })
	x.waitIdle(usable)
	return err == nil && len(usable) > 0
}

func (b base) Vouch(verdicts []block.Verdict) (bool, error) { return b.image.vouch(verdicts) }

func (b base) Sync() error {
	if err := b.image.storeLink(); err != nil {
		return err
	}
	return b.image.syncWithSums()
}

// holding returns the image of a base that has an extent, or nil.
func holding(b chain.Base, e block.ExtentIndex) *sourceImage {
	if i := baseImage(b); i != nil && i.index.holds(e) {
		return i
	}
	return nil
}

// restoredBase is the base for the revert's own edits.
type restoredBase struct {
	base
	size int64 // at which the file will end
}

func (b restoredBase) Drain(r grid.Range) bool {
	return r.End <= b.size && b.drain(r)
}

// equal returns the good blocks that the base has too. It reads only those whose checksums match.
func (b base) equal(wanted chain.Blocks) (equal grid.Ranges, err error) {
	if !b.image.sums.on() {
		return nil, nil
	}
	own, free := chain.NewBlocks(wanted.Range())
	defer free()
	if _, err := b.Trust(own); err != nil {
		return nil, err
	}
	var likely grid.Ranges
	for n, found := range wanted.Found {
		if found.Condition == block.Good && found.Sum == own.Found[n].Sum {
			likely.Add(grid.WholeBlocks(wanted.Off+int64(n)*grid.Grain, grid.Grain))
		}
	}
	parts := make([]chain.Blocks, len(likely))
	for n, r := range likely {
		parts[n] = own.Part(r)
	}
	if err := b.Read(parts); err != nil {
		return nil, err
	}
	for off := range likely.Blocks {
		content, _ := wanted.At(off)
		if has, found := own.At(off); found.Condition == block.Good && bytes.Equal(has, content) {
			equal.Add(grid.WholeBlocks(off, grid.Grain))
		}
	}
	return equal, nil
}

// baseImage returns the image of a borrowed base, or nil if the chain has none.
func baseImage(b chain.Base) *sourceImage {
	if b, ok := b.(base); ok {
		return b.image
	}
	return nil
}

// asRestoredBase is asBase for the edits of a revert, after which the file will end at size.
func (i *sourceImage) asRestoredBase(size int64) chain.Base { return restoredBase{i.asBase(), size} }
