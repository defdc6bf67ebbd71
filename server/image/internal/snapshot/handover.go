package snapshot

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
)

// MinHandOver is the shortest unshared range whose reflinks are worth a sync, in bytes.
const MinHandOver = 256 << 10

// handOver spares the copy of blocks that are about to be saved and freed; see COPIES.md.
func (i *SourceImage) handOver(r grid.Range) error {
	h := i.BaseChain()
	if h == nil || !i.Disk.Reflink || r.Len() <= 0 {
		return nil
	}
	if r.Len() < MinHandOver {
		if shared, err := chain.SharedIn(i.Data.Raw, r); err != nil || len(shared) == 0 {
			return i.Disk.FailOnIOError(err)
		}
	}
	for ; r.Len() > 0; r.Off += chain.MaxHandOver {
		if err := h.Chain.HandOver(i.AsBase(), r.Clip(grid.Range{End: r.Off + chain.MaxHandOver})); err != nil {
			return fmt.Errorf("hand blocks over to snapshots: %w", i.Disk.FailOnIOError(err))
		}
	}
	return nil
}

func (b Base) File() vfs.File { return b.file }

func (b Base) KeepsZeros() bool { return b.image.Preallocated.Load() }

func (b Base) Trust(blocks chain.Blocks) (all bool, err error) {
	if all = b.image.Coverage.MayHaveSums(); !all {
		return false, nil
	}
	r := blocks.Range()
	err = b.image.Sums.Entries(r.Off, r.End, false, func(off int64, e sums.Entry) {
		_, found := blocks.At(off)
		*found, all = block.Inspected{Sum: e.Sum}, all && e.State == sums.Trusted
	})
	return all, err
}
