package image

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// diffWindow is the part of two images that Diff looks at together, in bytes.
const diffWindow = 16 << 20

// Diff marks the blocks of m in which the image may differ from base, an image on the same disk; nil
// stands for zeros. It reads data only across a revert; see server/replica/CHANGES.md. Neither image may
// be receiving a resync or a migration. ErrUnsupported: the file system has no extent map.
func (i *Image) Diff(ctx context.Context, base *Image, m *block.ChangeMap) error {
	off, end := m.Bounds()
	for _, img := range []*Image{i, base} {
		if img == nil {
			continue
		}
		if err := img.enter(); err != nil {
			return err
		}
		defer img.leave()
		if err := img.checkRange("compare", off, end-off); err != nil {
			return err
		}
		if err := img.sync(); err != nil { // the extent map ignores dirty pages
			return err
		}
	}
	for ; off < end; off += diffWindow {
		if ctx.Err() != nil {
			return fmt.Errorf("compare volume %s: %w: %w", i.name, block.ErrUnavailable, ctx.Err())
		}
		length := min(diffWindow, end-off)
		if err := i.diffWindow(base, m, off, length); err != nil {
			return i.errorAt("compare", off, length, err)
		}
	}
	return nil
}

func (i *Image) diffWindow(base *Image, m *block.ChangeMap, off, length int64) error {
	if i.logged != nil && (base == nil || i.logged.sameChain(base)) {
		return i.logged.diff(base, m, grid.WholeBlocks(off, length))
	}
	old, errOld := base.survey(off, length)
	now, errNow := i.survey(off, length)
	// A block that the base has given up meanwhile may have been reused by the image.
	again, errAgain := base.survey(off, length)
	if err := errors.Join(errOld, errNow, errAgain); err != nil {
		return err
	}
	var likely grid.Ranges
	for n := range now {
		if old[n] != again[n] {
			old[n].address = vfs.AddressUnknown
		}
		if c := now[n].changeFrom(old[n]); c == block.Changed && now[n].resembles(old[n]) && i.logged != nil && base.logged != nil {
			likely.Add(grid.WholeBlocks(off+int64(n)*grid.Grain, grid.Grain))
		} else if c != block.Unchanged {
			m.Mark(off+int64(n)*grid.Grain, grid.Grain, c)
		}
	}
	for _, r := range likely {
		for part := range r.Split(block.MaxFill) {
			if err := i.logged.markUnequal(base.logged, m, part); err != nil {
				return err
			}
		}
	}
	return nil
}

// storedBlock is what the file system and head.sum know of a block.
type storedBlock struct {
	address vfs.Address
	sum     uint32
	summed  bool
	inLog   bool
}

// resembles reports whether two blocks are probably equal, although no address can show it.
func (b storedBlock) resembles(old storedBlock) bool {
	return (b.inLog || old.inLog) && b.summed && old.summed && b.sum == old.sum
}

func (b storedBlock) changeFrom(old storedBlock) block.Change {
	switch {
	case b.address == vfs.AddressZeros && old.address == vfs.AddressZeros:
		return block.Unchanged
	case b.address == vfs.AddressZeros:
		return block.ChangedToZero
	case b.address == vfs.AddressUnknown, old.address == vfs.AddressUnknown:
		return block.AssumeChanged
	case b.address == vfs.AddressPrivate, b.address != old.address:
		return block.Changed
	case b.summed && old.summed && b.sum != old.sum: // this disk has lost a write
		return block.AssumeChanged
	}
	return block.Unchanged
}

// survey describes the blocks of a range. A nil image consists of zeros.
func (i *Image) survey(off, length int64) ([]storedBlock, error) {
	blocks := make([]storedBlock, length/grid.Grain)
	if i == nil {
		for n := range blocks {
			blocks[n].address = vfs.AddressZeros
		}
		return blocks, nil
	}
	if i.logged != nil {
		return blocks, i.logged.survey(blocks, grid.WholeBlocks(off, length))
	}
	file, ok := i.img.(vfs.Addresser)
	if !ok {
		return nil, fmt.Errorf("%w: disk %s has no extent maps", block.ErrUnsupported, i.disk.name)
	}
	addresses := make([]vfs.Address, len(blocks))
	if err := file.Addresses(addresses, off); err != nil {
		return nil, err
	}
	for _, r := range i.blankIn(grid.WholeBlocks(off, length)) {
		for at := r.Off; at < r.End; at += grid.Grain {
			addresses[(at-off)/grid.Grain] = vfs.AddressZeros
		}
	}
	for n, a := range addresses {
		if blocks[n].address = a; !i.index.present(i.index.geometry.Extent(off + int64(n)*grid.Grain)) {
			blocks[n].address = vfs.AddressUnknown
		}
	}
	return blocks, i.surveySums(blocks, off)
}

// surveySums adds the stored checksums, and forgets the address of each block that a read would not
// return as it is. It ignores the checksum mode, which is off until an image is sealed.
func (i *Image) surveySums(blocks []storedBlock, off int64) error {
	if !i.index.mayHaveSums() {
		return nil
	}
	end := off + int64(len(blocks))*grid.Grain
	return i.sums.each(off, end, true, func(p *cachedPage) error {
		p.entries(off, end, func(at int64, e entry) {
			switch b := &blocks[(at-off)/grid.Grain]; {
			case e.state == absent:
			case e.state > absent, b.address == vfs.AddressZeros && e.sum != 0:
				b.address = vfs.AddressUnknown
			default:
				b.sum, b.summed = e.sum, true
			}
		})
		return nil
	})
}

// MarkBehind marks the blocks of m in which the image may differ from the volume's other replicas.
func (i *Image) MarkBehind(m *block.ChangeMap) {
	x, g := i.index, i.index.geometry
	off, end := m.Bounds()
	for e := g.Extent(off); e <= g.Extent(end-1); e++ {
		behind := x.differing(e)
		for region := range int64(block.MarksPerExtent) {
			if behind>>region&1 != 0 {
				m.Mark(int64(e)*g.ExtentSize+region*g.RegionSize(), g.RegionSize(), block.AssumeChanged)
			}
		}
	}
}
