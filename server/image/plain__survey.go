package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// storedBlock is what the file system and head.sum know of a block.
type storedBlock struct {
	address vfs.Address
	sum     uint32
	summed  bool
	inLog   bool
	frozen  bool // only a repair changes it, so a later read finds the same content
}

// resembles reports whether two blocks are probably equal, although no address can show it, and a
// read can decide.
func (b storedBlock) resembles(old storedBlock) bool {
	return b.frozen && old.frozen && (b.inLog || old.inLog) && b.summed && old.summed && b.sum == old.sum
}

// changeFrom compares a block with that of an older image.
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

// survey describes the blocks of a range.
func (i *plain) survey(off, length int64) ([]storedBlock, error) {
	blocks := make([]storedBlock, length/grid.Grain)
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
func (i *plain) surveySums(blocks []storedBlock, off int64) error {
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
