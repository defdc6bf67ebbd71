package image

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"math"
	"math/bits"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// cut is a snapshot or clone of an image. Until it is complete, it consists of this in-memory state
// and a temporary directory, which the next open of the disk removes.
type cut struct {
	block.Cut
	dir     string        // in volumes/
	img     vfs.File      // its head.img
	sums    vfs.File      // its head.sum, or nil; guarded by turn
	format2 bool          // the source may have checksums
	limit   int64         // the source's size at the clone's point in time
	groups  []*cutGroup   // by index group; nil if the clone has no extents there
	source  *block.Layout // the source's layout record at that point, or nil

	// turn is held while reflinking a region, and while completing or removing the clone.
	turn turn
	gone bool // the directory was renamed or removed; guarded by turn

	over error // why the clone ended, or nil while it is in progress; guarded by index.mu
}

// cutGroup is a clone's state for one index group of 64 extents.
type cutGroup struct {
	present uint64
	behind  [slotsPerPage]uint64 // dirty bits at the clone's point in time
	owed    [slotsPerPage]uint64 // pending regions, not reflinked yet; guarded by index.mu

	owedSums uint64 // extents whose checksums are not reflinked yet; guarded by index.mu
	suspect  uint64 // extents with that flag
	coverage        // of the extents whose checksums are reflinked
}

// owes returns the pending regions of e, which must be reflinked before they change. Called with
// index.mu held; c may be nil.
func (c *cut) owes(e block.ExtentIndex) uint64 {
	if c == nil || int(e/slotsPerPage) >= len(c.groups) || c.groups[e/slotsPerPage] == nil {
		return 0
	}
	return c.groups[e/slotsPerPage].owed[e%slotsPerPage]
}

// owing reports whether a range has regions pending for a clone, so overwriting it needs space.
func (x *index) owing(off, length int64) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	for e := x.geometry.Extent(off); e <= x.geometry.Extent(off+length-1); e++ {
		if x.making.owes(e)&x.geometry.Regions(e, off, length) != 0 {
			return true
		}
	}
	return false
}

// extents yields the clone's present extents, in order.
func (c *cut) extents(yield func(block.ExtentIndex) bool) {
	for k, g := range c.groups {
		if g == nil {
			continue
		}
		for here := g.present; here != 0; here &= here - 1 {
			if !yield(block.ExtentIndex(k*slotsPerPage + bits.TrailingZeros64(here))) {
				return
			}
		}
	}
}

// Cut starts a snapshot or clone on this disk, with the current contents of c's extent groups;
// FinishCut completes it. It waits for no sync. From then on a write clones its region first. It
// aborts any clone of this image in progress. ErrUnavailable: a write is in progress.
// ErrUnsupported: the file system has no reflink. ErrInvalid: c does not fit this volume.
func (i *Image) Cut(c block.Cut) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	i.endCuts(errAnother)
	if err := i.cut(c); err != nil {
		return fmt.Errorf("clone volume %s into %s: %w", i.name, c.Volume, err)
	}
	return nil
}

func (i *Image) cut(spec block.Cut) error {
	if !i.disk.reflink {
		return fmt.Errorf("%w: the file system of disk %s cannot share blocks between files; use XFS made with reflink=1", block.ErrUnsupported, i.disk.name)
	}
	if err := i.checkCut(spec); err != nil {
		return err
	}
	c := &cut{
		Cut: spec, turn: newTurn(), dir: fmt.Sprintf("%s%s.%d", unfinished, spec.Volume, i.disk.cuts.Add(1)),
		groups: make([]*cutGroup, i.index.nodesFor(spec.Size)*groupsPerNode),
	}
	for _, r := range spec.Runs {
		if k := r.First() / slotsPerPage; c.groups[k] == nil {
			c.groups[k] = new(cutGroup)
		}
	}
	err := c.create(i.disk.volumes)
	if err == nil {
		err = i.takeMoment(c)
	}
	if err != nil {
		c.remove(i.disk)
	}
	return err
}

func (i *Image) checkCut(c block.Cut) error {
	if err := block.ValidateSize(c.Size); err != nil {
		return err
	}
	size := i.size.Load()
	runs := i.index.geometry.Runs(size)
	if c.Volume.IsZero() || c.Volume == i.id || c.Generation == 0 || c.Size < size ||
		slices.ContainsFunc(c.Runs, func(r block.RunIndex) bool { return int64(r) >= runs }) {
		return fmt.Errorf("%w: a clone of %d bytes at generation %d with %d extent groups, from a volume of %d bytes", block.ErrInvalid, c.Size, c.Generation, len(c.Runs), size)
	}
	return nil
}

// create makes the directory and head.img, without a sync.
func (c *cut) create(volumes vfs.Dir) error {
	if err := volumes.Mkdir(c.dir); err != nil {
		return err
	}
	dir, err := volumes.OpenDir(c.dir)
	if err != nil {
		return err
	}
	defer dir.Close()
	if c.img, err = dir.Open(imageFile, vfs.Create|vfs.Exclusive); err != nil {
		return err
	}
	return c.img.Truncate(c.Size)
}

// takeMoment fixes the clone's point in time: the new volume gets the image's current contents.
func (i *Image) takeMoment(c *cut) error {
	x := &i.index
	x.mu.Lock()
	defer x.mu.Unlock()
	if c.limit = i.size.Load(); c.Size < c.limit {
		return fmt.Errorf("%w: the clone has %d bytes, but its source has grown to %d", block.ErrInvalid, c.Size, c.limit)
	}
	c.format2, c.source = x.format2, i.layout.last.Load()
	for _, r := range c.Runs {
		for e := r.First(); e < r.First()+block.ExtentsPerRun; e++ {
			if !x.present(e) {
				continue // lost in the source, so absent in the clone
			}
			g, n := c.groups[e/slotsPerPage], e%slotsPerPage
			if g.present |= 1 << n; c.format2 {
				g.owedSums |= 1 << n
			}
			if start := int64(e) * x.geometry.ExtentSize; start < c.limit {
				g.owed[n] = x.geometry.Regions(e, start, min(x.geometry.ExtentSize, c.limit-start))
			}
			if record := x.record(e); record != nil {
				if record.busy > 0 {
					return fmt.Errorf("%w: a write is in progress on extent %d", block.ErrUnavailable, e)
				}
				if g.behind[n] = record.differing(); record.flags&suspect != 0 {
					g.suspect |= 1 << n
				}
			}
		}
	}
	if x.making != nil { // a concurrent Cut started after this one called endCuts
		x.making.over = errAnother
	}
	x.making = c
	i.cuts = append(i.cuts, c)
	return nil
}

// give reflinks those of the given regions that are pending, so that they can be modified. A failed
// reflink aborts the clone; the writer sees no error.
func (i *Image) give(e block.ExtentIndex, regions uint64) {
	x := &i.index
	x.mu.Lock()
	c := x.making
	owed, owesSums := c.owes(e)&regions, c.owesSums(e)
	x.mu.Unlock()
	if owed == 0 && !owesSums {
		return
	}
	c.turn.Lock()
	defer c.turn.Unlock()
	i.giveSums(c, e)
	for ; owed != 0; owed &= owed - 1 {
		i.clone(c, e, bits.TrailingZeros64(owed))
	}
}

// clone reflinks a region if c is in progress and the region is pending. Called with c.turn held.
func (i *Image) clone(c *cut, e block.ExtentIndex, region int) {
	x := &i.index
	x.mu.Lock()
	owed := x.making == c && c.owes(e)>>region&1 != 0
	x.mu.Unlock()
	if !owed {
		return
	}
	off := int64(e)*x.geometry.ExtentSize + int64(region)*x.geometry.RegionSize()
	if err := i.disk.reflinkOrCopy(c.img, i.img, off, min(off+x.geometry.RegionSize(), c.limit)); err != nil {
		i.abandonCut(c, err)
		return
	}
	i.settleDebt(c, e, 1<<region)
}

// abandonCut aborts a clone after a failed reflink.
func (i *Image) abandonCut(c *cut, err error) {
	i.disk.log.Error("snapshot or clone attempt abandoned", "disk_id", i.disk.name, "volume_id", i.name, "new_volume_id", c.Volume.String(), "err", err)
	i.endCut(c, fmt.Errorf("disk %s: %w", i.disk.name, err))
}

// giveAll reflinks the pending regions of extents that are about to be removed.
func (i *Image) giveAll(extents []block.ExtentIndex) error {
	i.index.mu.Lock()
	c := i.index.making
	i.index.mu.Unlock()
	if c == nil {
		return nil
	}
	return i.cloneRest(context.Background(), c, slices.Values(extents))
}

// settleDebt records that the regions are no longer pending.
func (i *Image) settleDebt(c *cut, e block.ExtentIndex, regions uint64) {
	i.index.mu.Lock()
	defer i.index.mu.Unlock()
	c.groups[e/slotsPerPage].owed[e%slotsPerPage] &^= regions
}

// FinishCut returns when the clone that Cut started is complete, durable and independent of this
// image. It can be repeated, even after success. If ctx ends, the clone stays in progress.
// ErrStale: no clone is in progress, or it was aborted. Any other error has aborted it.
func (i *Image) FinishCut(ctx context.Context, volume block.VolumeID) error {
	return i.Finish(volume)(ctx)
}

// Finish returns a FinishCut that is bound to the latest attempt, even if another attempt starts
// before the returned function is called.
func (i *Image) Finish(volume block.VolumeID) func(context.Context) error {
	c := i.cutInto(volume)
	return func(ctx context.Context) error {
		if err := i.enter(); err != nil {
			return err
		}
		defer i.leave()
		if err := i.finishCut(ctx, c); err != nil {
			return fmt.Errorf("finish cloning volume %s into %s: %w", i.name, volume, err)
		}
		return nil
	}
}

func (i *Image) finishCut(ctx context.Context, c *cut) error {
	i.removeCuts()
	switch {
	case c == nil:
		return fmt.Errorf("%w: no clone is in progress", block.ErrStale)
	case i.cutOver(c) == nil:
		if err := i.cloneRest(ctx, c, c.extents); err != nil {
			return err
		}
		err := i.sync() // reports a failed write-back, after which the reflinks share stale blocks
		if err == nil {
			err = i.sums.sync()
		}
		if err == nil {
			err = i.complete(c)
		}
		if err != nil {
			i.endCut(c, i.disk.judgeIO(err))
		}
		i.removeCuts()
	}
	if err := i.cutOver(c); !errors.Is(err, errWhole) {
		return err
	}
	return nil
}

var errAnother = fmt.Errorf("%w: another clone attempt has started", block.ErrStale)

// errWhole is the value of cut.over after a successful clone.
var errWhole = errors.New("the new volume is complete")

// cutInto returns the latest attempt to clone this image into the volume, or nil.
func (i *Image) cutInto(volume block.VolumeID) *cut {
	i.index.mu.Lock()
	defer i.index.mu.Unlock()
	for _, c := range slices.Backward(i.cuts) {
		if c.Volume == volume {
			return c
		}
	}
	return nil
}

func (i *Image) cutOver(c *cut) error {
	i.index.mu.Lock()
	defer i.index.mu.Unlock()
	return c.over
}

// cloneRest reflinks the extents' pending regions. It does so one region at a time, because a
// reflink blocks all I/O on the image.
func (i *Image) cloneRest(ctx context.Context, c *cut, extents iter.Seq[block.ExtentIndex]) error {
	g := i.index.geometry
	data := dataFinder{file: i.img}
	for e := range extents {
		i.give(e, 0) // its checksums
		i.index.mu.Lock()
		owed := c.owes(e)
		i.index.mu.Unlock()
		for start := int64(e) * g.ExtentSize; owed != 0; owed &= owed - 1 {
			if ctx.Err() != nil {
				return fmt.Errorf("%w: %w", block.ErrUnavailable, ctx.Err())
			}
			if i.cutOver(c) != nil {
				return nil
			}
			region := bits.TrailingZeros64(owed)
			at, err := data.from(start + int64(region)*g.RegionSize())
			if err != nil {
				i.disk.doubt(err)
				i.endCut(c, err)
				return nil
			}
			if at >= start+g.ExtentSize { // only holes remain, and a write would reflink first
				i.settleDebt(c, e, owed)
				break
			}
			if at >= start+int64(region+1)*g.RegionSize() {
				i.settleDebt(c, e, 1<<region)
				continue
			}
			c.turn.Lock()
			i.clone(c, e, region)
			c.turn.Unlock()
		}
	}
	return nil
}

// dataFinder finds data in a file that is scanned in ascending order.
type dataFinder struct {
	file vfs.File
	next int64 // result of the last search; there is no data between its start and this offset
}

// from returns the first offset at or after off that has data, or math.MaxInt64.
func (f *dataFinder) from(off int64) (int64, error) {
	if f.next > off {
		return f.next, nil
	}
	at, err := f.file.SeekData(off)
	if errors.Is(err, io.EOF) {
		at, err = math.MaxInt64, nil
	}
	f.next = at
	return at, err
}

// EndCut aborts the clone into a volume unless it is complete. It does not block; RemoveCuts
// deletes the partial files.
func (i *Image) EndCut(volume block.VolumeID) {
	if c := i.cutInto(volume); c != nil {
		i.endCut(c, fmt.Errorf("%w: the clone attempt was abandoned", block.ErrStale))
	}
}

// endCut ends a clone that is in progress. Writes no longer clone regions for it.
func (i *Image) endCut(c *cut, why error) {
	i.index.mu.Lock()
	defer i.index.mu.Unlock()
	if c.over == nil {
		c.over = why
	}
	if i.index.making == c {
		i.index.making = nil
	}
}

// endCuts aborts the clone in progress and drops the state of completed clones.
func (i *Image) endCuts(why error) {
	i.index.mu.Lock()
	defer i.index.mu.Unlock()
	if c := i.index.making; c != nil {
		c.over, i.index.making = why, nil
	}
	i.cuts = slices.DeleteFunc(i.cuts, func(c *cut) bool { return errors.Is(c.over, errWhole) })
}

// RemoveCuts deletes the files of aborted clones. It can be slow.
func (i *Image) RemoveCuts() {
	if i.enter() == nil {
		defer i.leave()
		i.removeCuts()
	}
}

func (i *Image) removeCuts() {
	i.index.mu.Lock()
	var over []*cut
	for _, c := range i.cuts {
		if c.over != nil && !errors.Is(c.over, errWhole) {
			over = append(over, c)
		}
	}
	i.index.mu.Unlock()
	for _, c := range over {
		c.remove(i.disk)
	}
	i.index.mu.Lock()
	defer i.index.mu.Unlock()
	i.cuts = slices.DeleteFunc(i.cuts, func(c *cut) bool { return slices.Contains(over, c) })
}

// remove deletes an incomplete clone. If that fails, the next open of the disk deletes it.
func (c *cut) remove(d *Disk) {
	if c.leave() && d.Err() == nil {
		_ = removeDir(d.volumes, c.dir) // without c.turn, which a writer may still be waiting for
	}
}

// leave closes the clone's file. It returns false if the clone was already committed or removed.
func (c *cut) leave() bool {
	c.turn.Lock()
	defer c.turn.Unlock()
	if c.gone {
		return false
	}
	c.gone = true
	c.closeFiles()
	return true
}
