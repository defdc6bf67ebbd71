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
		if equal {
			rep.seat.equal.Store(true)
		}
		return img.ClearDirtyBits(upto, equal)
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
func (rep *Replica) DirtyExtents(_ context.Context, g block.Generation) (list []block.DirtyExtent, err error) {
	err = rep.use(g, func(img *image.Image) error {
		list = img.Behind()
		return nil
	})
	return list, err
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

// Fill gives a range of a replica that is not in sync its content, sharing blocks with the volume's
// relatives on this disk; see image.Image.Fill.
func (rep *Replica) Fill(f *block.Fill) (written block.BlockSet, err error) {
	err = rep.use(f.Generation, func(img *image.Image) error {
		written, err = img.Fill(f, rep.relatives())
		return rep.noteSpace(err)
	})
	return written, err
}

// Offer is a Fill by checksums alone; see image.Image.Offer.
func (rep *Replica) Offer(f *block.Fill, seed uint64, sums []uint64) (missing block.BlockSet, err error) {
	err = rep.use(f.Generation, func(img *image.Image) error {
		missing, err = img.Offer(f, seed, sums, rep.relatives())
		return rep.noteSpace(err)
	})
	return missing, err
}

// IsHole reports whether a range has no allocated data. It returns the same errors as Read.
func (rep *Replica) IsHole(g block.Generation, off, length int64) (hole bool, err error) {
	err = rep.use(g, func(img *image.Image) error {
		hole, err = img.IsHole(off, length)
		return rep.rangeError(err)
	})
	return hole, err
}

// SuggestRelatives supplies the relatives that a remote primary knows of. A server that has just
// returned may resync snapshots before its own metadata lists them.
func (rep *Replica) SuggestRelatives(ids []block.VolumeID) { rep.suggested.Store(&ids) }

func (rep *Replica) relatives() []block.VolumeID {
	known := rep.store.cfg.Relatives(rep.desc.ID)
	suggested := rep.suggested.Load()
	if suggested == nil {
		return known
	}
	listed := make(map[block.VolumeID]bool, len(known))
	for _, id := range known {
		listed[id] = true
	}
	var unknown []block.VolumeID
	for _, id := range *suggested {
		if !listed[id] {
			unknown = append(unknown, id)
		}
	}
	return append(unknown, known...)
}
