package copying

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/changes"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// errNotInPlace means that a revert must create its image like any other clone.
var errNotInPlace = errors.New("the retired base cannot be reused")

// revert gives a retired base the content of one of its snapshots; see COPIES.md.
type revert struct {
	*clone
	snapshot *snapshot.Logged
	base     *snapshot.SourceImage // valid while it is borrowed
	buffer   []byte                // of the current batch
	bad      volume.Losses         // the snapshot's bad blocks that the attempt has read
}

// tryRevert ends a clone that can reuse the retired base, or fails it. It leaves any other in
// progress, and returns an error only if ctx ends.
func (c *clone) tryRevert(ctx context.Context) error {
	if c.reverts == nil {
		return nil
	}
	r := &revert{clone: c, snapshot: c.reverts}
	var err error
	ran := r.history.Revert(ctx, c.Done(), func() { err = r.conclude(ctx, r.run(ctx)) })
	if !ran && c.Outcome() == nil {
		return fmt.Errorf("%w: %w", block.ErrUnavailable, ctx.Err())
	}
	return err
}

// conclude handles the result of run, and returns that of tryRevert.
func (r *revert) conclude(ctx context.Context, err error) error {
	switch {
	case err == nil, errors.Is(err, errNotInPlace):
	case errors.Is(err, block.ErrNoSpace) && r.disk.Reflink:
	case errors.Is(err, ctx.Err()):
		return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	default:
		r.End(r.disk.FailOnIOError(err))
	}
	return nil
}

func (r *revert) run(ctx context.Context) error {
	d := r.disk
	// An earlier repair would change the snapshot, and turn the revert into a full copy.
	defer func() { r.snapshot.Images.NoteLosses(r.snapshot.ID, r.bad.Get()) }()
	if err := r.replacing(r.proceed, func(*volume.Entry) error { return nil }); err != nil {
		return err
	}
	if err := r.step(ctx, r.open); err != nil {
		return err
	}
	// Freeing comes first, because the writes may need that space.
	for _, pass := range []func(block.GroupIndex) error{r.free, r.restore} {
		for group := range block.GroupIndex(d.Geometry.ExtentGroups(r.base.Size())) {
			if err := r.step(ctx, func() error { return r.changeGroup(group, pass) }); err != nil {
				return err
			}
		}
	}
	if err := r.step(ctx, r.sync); err != nil {
		return err
	}
	return r.install()
}

// proceed returns an error if the attempt has ended, or the snapshot may have changed since its
// StartClone.
func (r *revert) proceed() error {
	diverged, over := r.State()
	if over == nil && diverged {
		return errNotInPlace
	}
	return cmp.Or(over, r.disk.Err())
}

// step runs do with the base.
func (r *revert) step(ctx context.Context, do func() error) error {
	if err := cmp.Or(ctx.Err(), r.proceed()); err != nil {
		return err
	}
	return r.history.Borrow(func(borrowed chain.Base) error {
		i := snapshot.BaseImage(borrowed)
		if i == nil || !i.Retired() {
			return errNotInPlace
		}
		r.base = i
		return do()
	})
}

// open prepares the base for writes.
func (r *revert) open() error {
	on := r.checked || r.base.Coverage.MayHaveSums()
	if err := r.base.Operation("prepare the base", func() error { return r.base.SetChecksums(on) }); err != nil {
		return err
	}
	return r.base.Grow(max(r.Size, r.base.Size()))
}

func (r *revert) sync() error {
	b := r.base.AsBase()
	return errors.Join(b.Sync(), r.history.Chain.Commit(b))
}

// changeGroup ends with a checkpoint, so that a crash leaves the checksums of one group uncertain.
func (r *revert) changeGroup(group block.GroupIndex, change func(block.GroupIndex) error) error {
	before := r.base.WriteCount.Total()
	if err := change(group); err != nil || r.base.WriteCount.Total() == before {
		return err
	}
	if err := r.base.Sync(); err != nil {
		return err
	}
	return r.base.Operation("clear dirty bits of the base", func() error {
		if err := r.base.Checkpoint(index.IdleExtents); err != nil {
			return err
		}
		return r.base.DirtyBits.ClearDirtyBits(0, true)
	})
}

// free removes the data that the reverted volume does not have in a group.
func (r *revert) free(group block.GroupIndex) error {
	i := r.base
	for e := group.First(); e < group.First()+block.ExtentsPerGroup; e++ {
		var err error
		if r.Takes(e) && i.Index.Holds(e) {
			if err = i.Index.Readmit(e); err == nil {
				err = r.eachStep(e, r.trim)
			}
		}
		// The file ends at the new size, so the snapshots must not read it beyond.
		if tail := i.Index.RangeOf(e).Clip(grid.Range{Off: r.Size, End: i.Size()}); err == nil && tail.Len() > 0 && i.Index.Holds(e) {
			err = i.Evacuate(tail)
		}
		if err == nil && !r.Takes(e) {
			err = i.ReclaimIf(e, func(e block.ExtentIndex) bool { return i.Index.Holds(e) || i.Index.Moving(e) })
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// restore writes the blocks of a group that the snapshot does not read from the base.
func (r *revert) restore(group block.GroupIndex) error {
	extents, err := r.base.Index.ExtentsOf([]block.GroupIndex{group})
	if err != nil {
		return err
	}
	extents = slices.DeleteFunc(extents, func(e block.ExtentIndex) bool { return !r.Takes(e) })
	err = r.allocate(slices.DeleteFunc(slices.Clone(extents), r.base.Index.Present))
	for n := 0; err == nil && n < len(extents); n++ {
		err = r.eachStep(extents[n], r.write)
	}
	return err
}

func (r *revert) allocate(extents []block.ExtentIndex) error {
	i := r.base
	var set grid.Ranges
	for _, e := range extents {
		set.Add(i.Index.RangeOf(e))
	}
	if err := i.Preserve(chain.Change{Ranges: set}); err != nil {
		return err
	}
	return i.Index.Reallocate(r.Generation, extents)
}

// eachStep calls change with the snapshot's pieces of an extent, a limited range at a time.
func (r *revert) eachStep(e block.ExtentIndex, change func([]chain.Piece) error) error {
	for step := range r.base.Index.RangeOf(e).Clip(grid.Range{End: r.base.Size()}).Split(snapshot.LoggedStep) {
		list, err := r.view(grid.Ranges{step}, func([]chain.Piece) error { return nil })
		if err = cmp.Or(err, r.proceed()); err == nil {
			err = change(list)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// view returns the snapshot's pieces. The first visit suffices, because only the revert writes the
// base.
func (r *revert) view(set grid.Ranges, visit func([]chain.Piece) error) (first []chain.Piece, err error) {
	err = r.snapshot.Layer.View(set, func(list []chain.Piece) error {
		if first != nil {
			return nil
		}
		first = list
		return visit(list)
	})
	return first, err
}

// trim frees the ranges in which the snapshot has zeros.
func (r *revert) trim(list []chain.Piece) error {
	i := r.base
	set, err := r.withoutHoles(chain.Where(list, chain.Zeros))
	if err != nil {
		return err
	}
	for len(set) > 0 {
		// Ranges that are not handed over share the sync of their saves.
		n, size := 0, int64(0)
		for ; n < len(set) && set[n].Len() < snapshot.MinHandOver && size+set[n].Len() <= device.MaxLoan; n++ {
			size += set[n].Len()
		}
		if n > 1 && i.Disk.Space.FitsBelow(size, fillmark.Limit) {
			if err := i.Preserve(chain.Change{Ranges: set[:n]}); err != nil {
				return err
			}
		}
		for range max(n, 1) {
			if err := r.punch(set[0]); err != nil {
				return err
			}
			set = set[1:]
		}
	}
	return nil
}

func (r *revert) punch(zeros grid.Range) error {
	short := zeros.Len() < plain.MinPunch
	if !short || r.base.MustSave(zeros.Off, zeros.Len()) {
		trim := &block.IO{Op: block.OpTrim, Offset: zeros.Off, Length: zeros.Len()}
		if _, err := r.base.Execute(block.Transfer{IO: trim}); err != nil || !short {
			return err
		}
	}
	// A short trim may write zeros, which count as changed data.
	f := newFill(&block.Fill{Offset: zeros.Off, Length: zeros.Len()})
	_, err := f.run(r.base.Handle, plainCopies{r.base, r.from.shared}, nil)
	return err
}

// withoutHoles returns those ranges that are not wholly a hole of the base.
func (r *revert) withoutHoles(list grid.Ranges) (rest grid.Ranges, err error) {
	for _, part := range list {
		kind, end, err := r.base.AsBase().Probe(part)
		if err != nil {
			return nil, err
		}
		if kind != chain.Zeros || end < part.End {
			rest.Add(part)
		}
	}
	return rest, nil
}

// install makes the retired base the volume's image again, with the index of a new clone.
func (r *revert) install() error {
	r.turn.Lock()
	defer r.turn.Unlock()
	return r.replacing(r.proceed, func(live *volume.Entry) error {
		return r.history.Retired.Owner.WhileClosed(true, func() error { return r.rename(live) })
	})
}

// rename gives the closed base its new files and its name.
func (r *revert) rename(live *volume.Entry) error {
	h, d := r.history, r.disk
	if err := d.Err(); err != nil {
		return err
	}
	if err := d.InDir(h.Retired.Dir, r.replaceFiles); err != nil {
		return err
	}
	if err := r.proceed(); err != nil {
		return err
	}
	if err := d.Volumes.Rename(h.Retired.Dir, d.Volumes, r.Volume.String()); err != nil {
		return err
	}
	live.Exists.Store(true)
	h.Reinstate()
	if err := d.Volumes.Sync(); err != nil {
		return d.Fail(err)
	}
	r.closeFiles()
	r.End(errWhole)
	_ = device.RemoveDir(d.Volumes, r.dir) // or the next open of the disk does
	return nil
}

// replaceFiles renews all files of the closed base but its data and checksums. Snapshots need only
// the index, and can use either version.
func (r *revert) replaceFiles(dir vfs.Dir) error {
	const next = index.FileName + vfs.NewSuffix
	d := r.disk
	for _, name := range []string{next, volume.LayoutFile, volume.DescriptionFile, volume.MinorityFile, changes.FileName} {
		if err := dir.Unlink(name); err != nil && !errors.Is(err, block.ErrNotFound) {
			return err
		}
	}
	hasLayout, err := r.describe(dir)
	if err != nil {
		return err
	}
	old, err := dir.Open(index.FileName, vfs.ReadOnly)
	if err != nil {
		return err
	}
	defer old.Close()
	if err := device.WriteNew(dir, next, func(f vfs.File) error { return r.renewIndex(f, old, hasLayout) }); err != nil {
		return err
	}
	if err := dir.Rename(next, dir, index.FileName); err != nil {
		return err
	}
	if err := dir.Sync(); err != nil {
		return d.Fail(err)
	}
	return r.shorten(dir)
}

// renewIndex writes an index that was never sealed, with the old one's knowledge of checksums.
func (r *revert) renewIndex(f, old vfs.File, hasLayout bool) error {
	x := r.base.Index
	h, before := r.header(hasLayout), r.base.Headers.Current()
	h.MayHaveSums, h.Link = before.MayHaveSums, index.Link{Chain: r.history.ID}
	h.Pairing = snapshot.PairedWith(before.Pairing, r.history.Chain)
	if err := index.WriteNewHeader(f, h); err != nil {
		return err
	}
	return x.RenewRecords(f, old, r.Size, r.renewRecord)
}

// renewRecord keeps the bits that make checksums uncertain, if the last checkpoint has left any.
func (r *revert) renewRecord(old index.Slot) index.Slot {
	s := index.Slot{
		Extent: old.Extent, Flags: old.Flags & (index.Written | index.Summed), AllocatedAt: r.Generation,
		Behind: old.Behind & old.Stale, Stale: old.Stale, Paged: old.Paged,
	}
	if !r.Takes(s.Extent) {
		s.Flags |= index.Kept
		return s
	}
	behind, _ := r.DirtyBits(s.Extent)
	if s.Flags |= index.Present; behind != 0 {
		s.Flags, s.Behind = s.Flags|index.Written, s.Behind|behind
	}
	return s
}

// shorten ends head.img at the volume's size. Under the old index, that would lose the last extent.
func (r *revert) shorten(dir vfs.Dir) error {
	if info, err := dir.Stat(datafile.FileName); err != nil || info.Size <= r.Size {
		return err
	}
	f, err := dir.Open(datafile.FileName, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := f.Truncate(r.Size); err != nil {
		return err
	}
	return f.Sync()
}
