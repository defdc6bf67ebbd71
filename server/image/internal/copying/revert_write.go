package copying

import (
	"fmt"
	"slices"
	"sort"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	revertBatch = 8 << 20 // bytes of changed blocks that share a lookup in the layers
	revertDepth = 16      // concurrent reads or writes
)

// revertPart is consecutive blocks of the snapshot, at most block.MaxFill bytes.
type revertPart struct {
	chain.Blocks
	intact    []chain.Piece // the readable ones
	differing grid.Ranges   // from the base
}

// write gives the base the content of all pieces.
func (r *revert) write(list []chain.Piece) error {
	err := r.trim(list) // a merge may have found stored blocks to be zeros
	for set := chain.Where(list, chain.Stored, chain.Lost); err == nil && len(set) > 0; {
		batch := firstBytes(set, revertBatch)
		if d := r.disk; d.Space.FitsBelow(batch.Size(), fillmark.Limit) || d.Available() > device.NearlyFull {
			err = r.writeBatch(batch, false)
		} else {
			err = r.base.WithLoan(func(limit int64) error {
				batch = firstBytes(batch, max(limit, device.MinLoan))
				return r.writeBatch(batch, limit > 0)
			})
		}
		set = set.Without(batch)
	}
	return err
}

func firstBytes(set grid.Ranges, limit int64) (first grid.Ranges) {
	for n := 0; n < len(set) && limit > 0; n++ {
		first.Add(set[n].Clip(grid.Range{End: set[n].Off + limit}))
		limit -= set[n].Len()
	}
	return first
}

// writeBatch takes space credit, unless it has a loan.
func (r *revert) writeBatch(set grid.Ranges, hasLoan bool) error {
	i, parts := r.base, r.newParts(set)
	list, err := r.view(set, func(list []chain.Piece) error {
		return eachPart(parts, func(p *revertPart) error { return r.read(p, list) })
	})
	if err != nil {
		return err
	}
	var differing grid.Ranges
	var intact []chain.Piece
	for _, p := range parts {
		differing, intact = append(differing, p.differing...), append(intact, p.intact...)
	}
	if err := r.checkRoom(list, differing); err != nil {
		return err
	}
	if err := i.Preserve(chain.Change{Ranges: differing}); err != nil {
		return err
	}
	err = eachPart(parts, func(p *revertPart) (err error) {
		for n := 0; err == nil && n < len(p.differing); n++ {
			err = r.writeBlocks(p.Part(p.differing[n]), hasLoan)
		}
		return err
	})
	if err != nil {
		return err
	}
	return r.history.Chain.Restored(i.AsRestoredBase(r.Size), intact)
}

// newParts packs a set into the buffer.
func (r *revert) newParts(set grid.Ranges) (parts []revertPart) {
	size := int(set.Size())
	if len(r.buffer) < size {
		r.buffer = vfs.AlignedBuffer(size)
	}
	data, found := r.buffer, make([]block.Inspected, size/grid.Grain)
	for _, whole := range set {
		for part := range whole.Split(block.MaxFill) {
			n := part.Len()
			parts = append(parts, revertPart{Blocks: chain.Blocks{Off: part.Off, Data: data[:n], Found: found[:n/grid.Grain]}})
			data, found = data[n:], found[n/grid.Grain:]
		}
	}
	return parts
}

func eachPart(parts []revertPart, do func(*revertPart) error) error {
	var running errgroup.Group
	running.SetLimit(revertDepth)
	for n := range parts {
		running.Go(func() error { return do(&parts[n]) })
	}
	return running.Wait()
}

// read completes a part, during the view of its batch's pieces.
func (r *revert) read(p *revertPart, list []chain.Piece) error {
	span := p.Range()
	var own []chain.Piece
	for _, piece := range list[sort.Search(len(list), func(n int) bool { return list[n].End > span.Off }):] {
		if piece.Range = piece.Clip(span); piece.Len() <= 0 {
			break
		}
		own = append(own, piece)
	}
	if err := chain.ReadPieces(r.base.AsBase(), p.Blocks, own); err != nil {
		return err
	}
	damage := chain.DamageIn(p.Blocks, grid.Ranges{span})
	r.bad.Add(damage)
	r.snapshot.Images.NoteLosses(r.Volume, damage)
	if !r.checked && snapshot.WorstOf(p.Blocks) == block.Unreadable {
		return errNotInPlace // only an absent extent can stand for it
	}
	p.intact = slices.DeleteFunc(own, func(piece chain.Piece) bool {
		_, found := p.At(piece.Off)
		return !found.Condition.Readable()
	})
	equal, err := r.base.AsBase().Equal(p.Blocks)
	p.differing = grid.Ranges{span}.Without(equal)
	return err
}

// checkRoom returns ErrNoSpace if writing a set of the pieces takes space that other volumes need.
func (r *revert) checkRoom(list []chain.Piece, set grid.Ranges) error {
	d, mark := r.disk, fillmark.Limit
	if d.Reflink { // a clone needs no copies, so these are optional
		mark = fillmark.LowWater
	}
	if len(set) == 0 || d.Space.FitsBelow(set.Size(), mark) {
		return nil
	}
	needed, kept, err := r.history.Chain.RestoreCost(list, set)
	if err != nil {
		return err
	}
	growth := needed.Size()
	for _, part := range kept {
		if mapped, err := r.base.Data.Raw.Mapped(part.Off, part.Len()); err != nil || !mapped {
			growth += part.Len()
		}
	}
	if growth == 0 || d.Space.FitsBelow(growth, mark) {
		return nil
	}
	// The commit frees the records of earlier batches.
	if err := r.history.Chain.Commit(r.base.AsBase()); err != nil || d.Space.FitsBelow(growth, mark) {
		return err
	}
	return fmt.Errorf("%w: the revert would fill disk %s beyond %.0f%%", block.ErrNoSpace, d.Name, 100*mark)
}

// writeBlocks writes blocks that keep their conditions. A checkpoint must follow.
func (r *revert) writeBlocks(b chain.Blocks, hasLoan bool) error {
	span := b.Range()
	w := &block.IO{Op: block.OpWrite, Offset: span.Off, Length: span.Len(), Data: b.Data}
	if hasLoan {
		r.base.ReserveOnLoan(w)
	} else if err := r.base.Reserve(w); err != nil {
		return err
	}
	return r.base.WriteDescribed(w, func(p *sums.Page) {
		p.Update(span.Off, span.End, func(off int64) (sums.Entry, bool) {
			_, found := b.At(off)
			return sums.EntryOf(*found), true
		})
	})
}
