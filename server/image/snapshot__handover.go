package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// minHandOver is the shortest unshared range whose reflinks are worth a sync, in bytes.
const minHandOver = 256 << 10

// handOver spares the copy of blocks that are about to be saved and freed; see COPIES.md.
func (i *sourceImage) handOver(r grid.Range) error {
	h := i.baseChain()
	if h == nil || !i.disk.reflink || r.Len() <= 0 {
		return nil
	}
	if r.Len() < minHandOver {
		if shared, err := chain.SharedIn(i.img, r); err != nil || len(shared) == 0 {
			return i.disk.failOnIOError(err)
		}
	}
	for ; r.Len() > 0; r.Off += chain.MaxHandOver {
		if err := h.chain.HandOver(i.asBase(), r.Clip(grid.Range{End: r.Off + chain.MaxHandOver})); err != nil {
			return fmt.Errorf("hand blocks over to snapshots: %w", i.disk.failOnIOError(err))
		}
	}
	return nil
}

func (b base) File() vfs.File { return b.file }

func (b base) KeepsZeros() bool { return b.image.preallocated.Load() }

func (b base) Trust(blocks chain.Blocks) (all bool, err error) {
	if all = b.image.index.mayHaveSums(); !all {
		return false, nil
	}
	r := blocks.Range()
	err = b.image.sums.each(r.Off, r.End, false, func(p *cachedPage) error {
		p.entries(r.Off, r.End, func(off int64, e entry) {
			_, found := blocks.At(off)
			*found, all = block.Inspected{Sum: e.sum}, all && e.state == trusted
		})
		return nil
	})
	return all, err
}
