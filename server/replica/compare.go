package replica

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// This file has the operations that compare and resync a replica.

// ClearDirtyBits durably clears the dirty bits that a completed Sync made redundant, in extents not
// written after upto. The unflushed bits are always cleared. The behind bits are cleared only if
// equal is set, which means that no replica is out and all were idle and synced.
func (rep *Replica) ClearDirtyBits(_ context.Context, g block.Generation, upto block.Sequence, equal bool) error {
	return rep.use(g, func(img *image.Image) error {
		kinds := image.Unflushed
		if equal {
			kinds |= image.Behind
			rep.seat.equal.Store(true)
		}
		return img.ClearDirtyBits(upto, kinds)
	})
}

// ExpireDirtyBits is ClearDirtyBits for equal replicas that are being written; see image.Image.ExpireDirtyBits.
func (rep *Replica) ExpireDirtyBits(_ context.Context, g block.Generation, upto block.Sequence) error {
	return rep.use(g, func(img *image.Image) error {
		rep.seat.equal.Store(true)
		img.ExpireDirtyBits(upto)
		return nil
	})
}

// DirtyExtents lists, in order, the extents whose dirty bits say that they may differ from other replicas.
func (rep *Replica) DirtyExtents(_ context.Context, g block.Generation) ([]block.DirtyExtent, error) {
	img, err := rep.enter(g)
	if err != nil {
		return nil, err
	}
	defer rep.seat.exit()
	return img.Behind(), nil
}

// Digest fills sums with one checksum per block.DigestBlock bytes of a range in committed extent
// groups; see image.Image.Digest. It returns the same errors as Read.
func (rep *Replica) Digest(_ context.Context, g block.Generation, seed uint64, off, length int64, sums []uint64) error {
	return rep.use(g, func(img *image.Image) error { return rep.rangeError(img.Digest(seed, off, length, sums)) })
}

// Restore prepares a replica that is marked out for a resync. It durably allocates the missing
// extents of the committed groups, zero-filled and marked behind, and discards any remains of their
// data; see image.Image.Restore. For a disk that was rolled back, groups must list every group
// committed here; their existing extents are kept and also marked behind.
func (rep *Replica) Restore(_ context.Context, g block.Generation, groups []block.GroupIndex) error {
	return rep.use(g, func(img *image.Image) error { return rep.noteSpace(img.Restore(g, groups)) })
}
