package snapshot

import (
	"bytes"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Base implements chain.Base. It uses the stored checksums whatever the image's mode, which is off
// until a seal.
type Base struct {
	image *SourceImage
	file  vfs.File // head.img
}

// AsBase returns the view of the image that its chain uses.
func (i *SourceImage) AsBase() Base { return Base{i, i.Data.Raw} }

func (b Base) Read(parts []chain.Blocks) error {
	if len(parts) == 0 {
		return nil
	}
	i := b.image
	for _, part := range parts {
		i.Sums.Prefetch(part.Off, int64(len(part.Data)))
	}
	if err := ReadDataFile(i.Disk, b.file, parts); err != nil {
		return err
	}
	for _, part := range parts {
		for r := range part.Range().Split(i.Index.Geometry.ExtentSize) {
			if err := b.classify(part.Part(r)); err != nil {
				return err
			}
		}
	}
	return nil
}

// classify completes the descriptions of blocks within one extent. It counts no corrupt block,
// because a concurrent write looks the same.
func (b Base) classify(part chain.Blocks) error {
	x, r := b.image.Index, part.Range()
	if !x.Holds(x.Geometry.Extent(r.Off)) {
		part.Clear(block.Unreadable)
		return nil
	}
	if !b.image.Coverage.MayHaveSums() {
		return nil
	}
	return b.CompareSums(part)
}

// CompareSums is classify for blocks that the file is known to have.
func (b Base) CompareSums(part chain.Blocks) error {
	r := part.Range()
	return b.image.Sums.Entries(r.Off, r.End, false, func(at int64, e sums.Entry) {
		_, found := part.At(at)
		e.Describe(found)
	})
}

func (b Base) Probe(r grid.Range) (chain.Kind, int64, error) {
	i, e := b.image, b.image.Index.ExtentAt(r.Off)
	if r = r.Clip(i.Index.RangeOf(e)); !i.Index.Holds(e) {
		return chain.Lost, r.End, nil
	}
	next, hole, err := i.Piece(r.Off, r.End)
	if err != nil {
		return 0, 0, i.ReadFailed(r.Off, r.Len(), err)
	}
	if hole = hole && grid.Down(next) > r.Off; hole && i.Coverage.MayHaveSums() {
		next, hole, err = i.Sums.StoredHoleEnd(r.Off, grid.Down(next), sums.MayBeHole)
	}
	if hole {
		return chain.Zeros, grid.Down(next), err
	}
	return chain.Inherited, grid.Up(next), err
}

// Drain refuses everything during a revert, which may cut off blocks that it has already saved.
func (b Base) Drain(r grid.Range) bool { return !b.image.reverting() && b.drain(r) }

// drain refuses an extent that was never written, because that is deallocated without being kept.
func (b Base) drain(r grid.Range) bool {
	x := b.image.Index
	e := x.Geometry.Extent(r.Off)
	if !x.Present(e) {
		return false
	}
	usable, err := x.ExtentsWhere([]block.ExtentIndex{e}, func(r index.Slot) bool { return x.Present(e) && r.Flags&index.Written != 0 })
	x.WaitIdle(usable)
	return err == nil && len(usable) > 0
}

func (b Base) Vouch(verdicts []block.Verdict) (bool, error) { return b.image.Vouch(verdicts) }

func (b Base) Sync() error {
	if err := b.image.storeLink(); err != nil {
		return err
	}
	return b.image.syncWithSums()
}

// Holding returns the image of a base that has an extent, or nil.
func Holding(b chain.Base, e block.ExtentIndex) *SourceImage {
	if i := BaseImage(b); i != nil && i.Index.Holds(e) {
		return i
	}
	return nil
}

// restoredBase is the base for the revert's own edits.
type restoredBase struct {
	Base
	size int64 // at which the file will end
}

func (b restoredBase) Drain(r grid.Range) bool {
	return r.End <= b.size && b.drain(r)
}

// Equal returns the good blocks that the base has too. It reads only those whose checksums match.
func (b Base) Equal(wanted chain.Blocks) (equal grid.Ranges, err error) {
	if !b.image.Sums.On() {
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

// BaseImage returns the image of a borrowed base, or nil if the chain has none.
func BaseImage(b chain.Base) *SourceImage {
	if b, ok := b.(Base); ok {
		return b.image
	}
	return nil
}

// AsRestoredBase is AsBase for the edits of a revert, after which the file will end at size.
func (i *SourceImage) AsRestoredBase(size int64) chain.Base { return restoredBase{i.AsBase(), size} }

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
