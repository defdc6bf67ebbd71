package plain

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
)

// StoredBlock is what the file system and head.sum know of a block.
type StoredBlock struct {
	Address vfs.Address
	Sum     uint32
	Summed  bool
	InLog   bool
	Frozen  bool // only a repair changes it, so a later read finds the same content
}

// Resembles reports whether two blocks are probably equal, although no address can show it, and a
// read can decide.
func (b StoredBlock) Resembles(old StoredBlock) bool {
	return b.Frozen && old.Frozen && (b.InLog || old.InLog) && b.Summed && old.Summed && b.Sum == old.Sum
}

// ChangeFrom compares a block with that of an older image.
func (b StoredBlock) ChangeFrom(old StoredBlock) block.Change {
	switch {
	case b.Address == vfs.AddressZeros && old.Address == vfs.AddressZeros:
		return block.Unchanged
	case b.Address == vfs.AddressZeros:
		return block.ChangedToZero
	case b.Address == vfs.AddressUnknown, old.Address == vfs.AddressUnknown:
		return block.AssumeChanged
	case b.Address == vfs.AddressPrivate, b.Address != old.Address:
		return block.Changed
	case b.Summed && old.Summed && b.Sum != old.Sum: // this disk has lost a write
		return block.AssumeChanged
	}
	return block.Unchanged
}

// Survey describes the blocks of a range.
func (i *Image) Survey(off, length int64) ([]StoredBlock, error) {
	blocks := make([]StoredBlock, length/grid.Grain)
	addresses := make([]vfs.Address, len(blocks))
	if err := i.Data.Raw.Addresses(addresses, off); err != nil {
		return nil, err
	}
	for _, r := range i.BlankIn(grid.WholeBlocks(off, length)) {
		for at := r.Off; at < r.End; at += grid.Grain {
			addresses[(at-off)/grid.Grain] = vfs.AddressZeros
		}
	}
	for n, a := range addresses {
		if blocks[n].Address = a; !i.Index.Present(i.Index.ExtentAt(off + int64(n)*grid.Grain)) {
			blocks[n].Address = vfs.AddressUnknown
		}
	}
	return blocks, i.surveySums(blocks, off)
}

// surveySums adds the stored checksums, and forgets the address of each block that a read would not
// return as it is. It ignores the checksum mode, which is off until an image is sealed.
func (i *Image) surveySums(blocks []StoredBlock, off int64) error {
	if !i.Coverage.MayHaveSums() {
		return nil
	}
	end := off + int64(len(blocks))*grid.Grain
	return i.Sums.Entries(off, end, true, func(at int64, e sums.Entry) {
		switch b := &blocks[(at-off)/grid.Grain]; {
		case e.State == sums.Absent:
		case e.State > sums.Absent, b.Address == vfs.AddressZeros && e.Sum != 0:
			b.Address = vfs.AddressUnknown
		default:
			b.Sum, b.Summed = e.Sum, true
		}
	})
}
