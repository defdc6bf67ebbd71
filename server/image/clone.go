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
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// clone is an attempt to create a snapshot or clone of an image. Until it is complete, it consists
// of this in-memory state and a temporary directory, which the next open of the disk removes.
type clone struct {
	block.Cut
	dir     string        // in volumes/
	img     vfs.File      // its head.img
	sums    vfs.File      // its head.sum, or nil; guarded by turn
	format2 bool          // the source may have checksums
	limit   int64         // the source's size at the clone's point in time
	groups  []*cloneGroup // by index group; nil if the clone has no extents there
	source  *block.Layout // the source's layout record at that point, or nil

	checked bool             // the source verifies its checksums
	donors  []block.VolumeID // see donorsFor; guarded by turn, like the next field
	chosen  []block.VolumeID // see chooseDonors

	// A logged snapshot has these instead of img and sums.
	history *history
	layer   *chain.Layer
	holder  *holder // the new volume's

	reverts *history // the source's chain, if its base may become the new image
	// mustCopy is set once regions may have ceased to be pending, so that the source may differ from the
	// clone. Guarded by index.mu.
	mustCopy bool

	// turn is held while reflinking a region, and while completing or removing the clone.
	turn turn
	gone bool // the directory was renamed or removed; guarded by turn

	warned bool // a relocated block stayed unshared, which is logged once; guarded by turn

	over  error         // why the clone ended, or nil while it is in progress; guarded by index.mu
	ended chan struct{} // closed when over is set
}

// end is called with index.mu held.
func (c *clone) end(why error) {
	if c.over == nil {
		c.over = why
		close(c.ended)
	}
}

// cloneGroup is a clone's state for one index group of 64 extents.
type cloneGroup struct {
	taken   uint64               // the extents that the source had
	present uint64               // those that were not lost since; guarded by clone.turn
	behind  [slotsPerPage]uint64 // dirty bits at the clone's point in time
	pending [slotsPerPage]uint64 // pending regions, not reflinked yet; guarded by index.mu

	// pendingSums has the extents whose checksums the clone lacks. A further layer lacks their blocks
	// too. Guarded by index.mu.
	pendingSums uint64
	suspect     uint64 // extents with that flag
	coverage           // of the extents whose checksums are reflinked
}

// pendingRegions returns the pending regions of e, which must be reflinked before they change.
// Called with index.mu held; c may be nil.
func (c *clone) pendingRegions(e block.ExtentIndex) uint64 {
	if c == nil || int(e/slotsPerPage) >= len(c.groups) || c.groups[e/slotsPerPage] == nil {
		return 0
	}
	return c.groups[e/slotsPerPage].pending[e%slotsPerPage]
}

// owing reports whether a range has regions pending for a clone, so overwriting it needs space.
func (x *index) owing(off, length int64) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	for e := x.geometry.Extent(off); e <= x.geometry.Extent(off+length-1); e++ {
		if x.making.pendingRegions(e)&x.geometry.Regions(e, off, length) != 0 {
			return true
		}
	}
	return false
}

// extents yields the extents to clone, in order.
func (c *clone) extents(yield func(block.ExtentIndex) bool) {
	for k, g := range c.groups {
		if g == nil {
			continue
		}
		for here := g.taken; here != 0; here &= here - 1 {
			if !yield(block.ExtentIndex(k*slotsPerPage + bits.TrailingZeros64(here))) {
				return
			}
		}
	}
}

// Cut starts a snapshot or clone on this disk, with the current contents of c's extent groups;
// FinishCut completes it. It waits for no sync. From then on a write clones its region first. It
// aborts any clone of this image in progress. ErrUnavailable: a write is in progress.
// ErrUnsupported: the file system has no reflink, and c.Logged is not set. ErrInvalid: c does not fit
// this volume.
func (i *Image) Cut(c block.Cut) error {
	what := fmt.Sprintf("clone volume %s into %s", i.name, c.Volume)
	return i.operation(what, func() error { return i.startClone(c) })
}

func (i *Image) startClone(spec block.Cut) error {
	donors := i.donorsFor(spec)
	i.endClones(errAnother)
	if !i.disk.reflink && !spec.Logged {
		return fmt.Errorf("%w: the file system of disk %s cannot share blocks between files; use XFS made with reflink=1", block.ErrUnsupported, i.disk.name)
	}
	if err := i.checkClone(spec); err != nil {
		return err
	}
	spec.Logged = spec.Logged && spec.Snapshot
	c := &clone{
		Cut: spec, donors: donors, turn: newTurn(), ended: make(chan struct{}),
		dir:    fmt.Sprintf("%s%s.%d", unfinished, spec.Volume, i.disk.clones.Add(1)),
		groups: make([]*cloneGroup, i.index.nodesFor(spec.Size)*groupsPerNode),
	}
	for _, r := range spec.Runs {
		if k := r.First() / slotsPerPage; c.groups[k] == nil {
			c.groups[k] = new(cloneGroup)
		}
	}
	if c.Logged {
		i.chooseChain(c)
	}
	i.planRevert(c)
	err := c.create(i.disk.volumes, i.index.geometry)
	if err == nil {
		err = i.takeMoment(c)
	}
	if err != nil {
		c.remove(i.disk)
	}
	return err
}

func (i *Image) checkClone(c block.Cut) error {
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
func (c *clone) create(volumes vfs.Dir, g block.Geometry) error {
	if err := volumes.Mkdir(c.dir); err != nil || c.Logged {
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
	if err := c.img.Truncate(c.Size); !errors.Is(err, block.ErrTooLarge) {
		return err
	}
	var end int64 // beyond the file system's limit, the file has to hold only its extent groups
	for _, r := range c.Runs {
		end = max(end, int64(r.First()+block.ExtentsPerRun)*g.ExtentSize)
	}
	return c.img.Truncate(min(end, c.Size))
}

// takeMoment fixes the clone's point in time: the new volume gets the image's current contents.
func (i *Image) takeMoment(c *clone) error {
	x := &i.index
	x.mu.Lock()
	defer x.mu.Unlock()
	if c.limit = i.size.Load(); c.Size < c.limit {
		return fmt.Errorf("%w: the clone has %d bytes, but its source has grown to %d", block.ErrInvalid, c.Size, c.limit)
	}
	c.format2, c.source = (x.format2 || i.logged != nil) && !c.Logged, i.layout.last.Load()
	c.checked = i.verifies()
	for _, r := range c.Runs {
		for e := r.First(); e < r.First()+block.ExtentsPerRun; e++ {
			if !x.present(e) {
				continue // lost in the source, so absent in the clone
			}
			g, n := c.groups[e/slotsPerPage], e%slotsPerPage
			g.taken |= 1 << n
			if g.present = g.taken; c.format2 || i.logged != nil {
				g.pendingSums |= 1 << n
			}
			if start := int64(e) * x.geometry.ExtentSize; start < c.limit && !c.Logged {
				g.pending[n] = x.geometry.Regions(e, start, min(x.geometry.ExtentSize, c.limit-start))
			}
			if record := x.record(e); record != nil {
				if record.busy > 0 {
					return fmt.Errorf("%w: a write is in progress on extent %d", block.ErrUnavailable, e)
				}
				if c.Identical {
					continue
				}
				if g.behind[n] = record.differing(); record.flags&suspect != 0 {
					g.suspect |= 1 << n
				}
			}
		}
	}
	if x.making != nil { // a concurrent Cut started after this one called endClones
		x.making.end(errAnother)
	}
	if x.making = c; c.Logged && c.layer == nil {
		c.appendLayer(x)
	}
	i.clones = append(i.clones, c)
	return nil
}

// give reflinks those of the given regions that are pending, so that they can be modified. A failed
// reflink aborts the clone; the writer sees no error.
func (i *Image) give(e block.ExtentIndex, regions uint64) {
	x := &i.index
	x.mu.Lock()
	c := x.making
	pending, sumsPending := c.pendingRegions(e)&regions, c.sumsPending(e)
	if pending != 0 {
		c.mustCopy = true
	}
	x.mu.Unlock()
	if pending == 0 && !sumsPending {
		return
	}
	began := time.Now()
	c.turn.Lock()
	defer c.turn.Unlock()
	i.giveSums(c, e)
	for ; pending != 0; pending &= pending - 1 {
		i.cloneRegion(c, e, bits.TrailingZeros64(pending))
		i.disk.queue.advanced(began)
		if pending&(pending-1) != 0 { // other writers need not wait for all regions of a long trim
			c.turn.Unlock()
			c.turn.Lock()
		}
	}
}

// cloneRegion reflinks a region if c is in progress and the region is pending. Called with c.turn
// held.
func (i *Image) cloneRegion(c *clone, e block.ExtentIndex, region int) {
	x := &i.index
	x.mu.Lock()
	pending := x.making == c && c.pendingRegions(e)>>region&1 != 0
	x.mu.Unlock()
	if !pending {
		return
	}
	off := int64(e)*x.geometry.ExtentSize + int64(region)*x.geometry.RegionSize()
	if err := i.cloneData(c, grid.Range{Off: off, End: min(off+x.geometry.RegionSize(), c.limit)}); err != nil {
		i.abandonClone(c, err)
		return
	}
	i.clearPending(c, e, 1<<region)
}

// cloneData gives a clone the blocks of a range within one extent. Called with c.turn held.
func (i *Image) cloneData(c *clone, r grid.Range) error {
	if i.logged == nil && i.disk.reflink {
		return i.disk.reflinkOrCopy(c, c.img, i.img, r.Off, r.End)
	}
	for part := range r.Split(block.MaxFill) {
		if err := i.assemble(c, part); err != nil {
			return err
		}
	}
	return nil
}

// abandonClone aborts a clone after a failed reflink.
func (i *Image) abandonClone(c *clone, err error) {
	i.disk.log.Error("snapshot or clone attempt abandoned", "disk_id", i.disk.name, "volume_id", i.name, "new_volume_id", c.Volume.String(), "err", err)
	i.endClone(c, fmt.Errorf("disk %s: %w", i.disk.name, err))
}

// giveAll reflinks the pending regions of extents that are about to be removed.
func (i *Image) giveAll(extents []block.ExtentIndex) error {
	i.index.mu.Lock()
	c := i.index.making
	i.index.mu.Unlock()
	if c == nil {
		return nil
	}
	began := time.Now()
	return i.cloneRest(context.Background(), c, slices.Values(extents), func() { i.disk.queue.advanced(began) })
}

// clearPending records that the regions are no longer pending.
func (i *Image) clearPending(c *clone, e block.ExtentIndex, regions uint64) {
	i.index.mu.Lock()
	defer i.index.mu.Unlock()
	c.groups[e/slotsPerPage].pending[e%slotsPerPage] &^= regions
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
	c, what := i.cloneInto(volume), fmt.Sprintf("finish cloning volume %s into %s", i.name, volume)
	return func(ctx context.Context) error {
		return i.operation(what, func() error { return i.finishClone(ctx, c) })
	}
}

func (i *Image) finishClone(ctx context.Context, c *clone) error {
	i.removeClones()
	if c == nil {
		return fmt.Errorf("%w: no clone is in progress", block.ErrStale)
	}
	if err := i.tryRevert(ctx, c); err != nil {
		return err
	}
	if i.cloneOutcome(c) == nil {
		// No request waits for all regions, so their progress must not suspend the disk's timeouts.
		if err := i.cloneRest(ctx, c, c.extents, func() {}); err != nil {
			return err
		}
		err := i.sync() // reports a failed write-back, after which the reflinks share stale blocks
		if err == nil {
			err = i.sums.sync()
		}
		if err == nil && c.Logged {
			err = i.commitLayer(c)
		} else if err == nil && i.logged != nil {
			err = i.logged.commit() // edits for other volumes may have left its blocks unsynced
		}
		if err == nil {
			err = i.complete(c)
		}
		if err != nil {
			i.endClone(c, i.disk.failOnIOError(err))
		}
	}
	i.removeClones()
	if err := i.cloneOutcome(c); !errors.Is(err, errWhole) {
		return err
	}
	return nil
}

var errAnother = fmt.Errorf("%w: another clone attempt has started", block.ErrStale)

// errWhole is the value of clone.over after a successful clone.
var errWhole = errors.New("the new volume is complete")

// cloneInto returns the latest attempt to clone this image into the volume, or nil.
func (i *Image) cloneInto(volume block.VolumeID) *clone {
	i.index.mu.Lock()
	defer i.index.mu.Unlock()
	for _, c := range slices.Backward(i.clones) {
		if c.Volume == volume {
			return c
		}
	}
	return nil
}

func (i *Image) cloneOutcome(c *clone) error {
	i.index.mu.Lock()
	defer i.index.mu.Unlock()
	return c.over
}

// cloneRest reflinks the extents' pending regions. It does so one region at a time, because a
// reflink blocks all I/O on the image.
func (i *Image) cloneRest(ctx context.Context, c *clone, extents iter.Seq[block.ExtentIndex], advanced func()) error {
	g := i.index.geometry
	dataFrom := (&dataFinder{file: i.img}).from
	if i.logged != nil {
		dataFrom = (&loggedFinder{logged: i.logged}).from
	}
	for e := range extents {
		if i.logged != nil && ctx.Err() != nil { // even an extent without pending regions takes work
			return fmt.Errorf("%w: %w", block.ErrUnavailable, ctx.Err())
		}
		i.give(e, 0) // its checksums
		i.index.mu.Lock()
		pending := c.pendingRegions(e)
		c.mustCopy = true
		i.index.mu.Unlock()
		for start := int64(e) * g.ExtentSize; pending != 0; pending &= pending - 1 {
			if ctx.Err() != nil {
				return fmt.Errorf("%w: %w", block.ErrUnavailable, ctx.Err())
			}
			if i.cloneOutcome(c) != nil {
				return nil
			}
			region := bits.TrailingZeros64(pending)
			at, err := dataFrom(i.skipBlank(start+int64(region)*g.RegionSize(), start+g.ExtentSize))
			if err != nil {
				i.disk.noteReadError(err)
				i.endClone(c, err)
				return nil
			}
			if at >= start+g.ExtentSize { // only holes remain, and a write would reflink first
				i.clearPending(c, e, pending)
				break
			}
			if at >= start+int64(region+1)*g.RegionSize() {
				i.clearPending(c, e, 1<<region)
				continue
			}
			c.turn.Lock()
			i.cloneRegion(c, e, region)
			c.turn.Unlock()
			advanced()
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
	if c := i.cloneInto(volume); c != nil {
		i.endClone(c, fmt.Errorf("%w: the clone attempt was abandoned", block.ErrStale))
	}
}

// endClone ends a clone that is in progress. Writes no longer clone regions for it.
func (i *Image) endClone(c *clone, why error) {
	i.index.mu.Lock()
	defer i.index.mu.Unlock()
	if c.end(why); i.index.making == c {
		i.index.making = nil
	}
}

// endClones aborts the clone in progress and drops the state of completed clones.
func (i *Image) endClones(why error) {
	i.index.mu.Lock()
	defer i.index.mu.Unlock()
	if c := i.index.making; c != nil {
		c.end(why)
		i.index.making = nil
	}
	i.clones = slices.DeleteFunc(i.clones, func(c *clone) bool { return errors.Is(c.over, errWhole) })
}

// RemoveCuts deletes the files of aborted clones. It can be slow.
func (i *Image) RemoveCuts() {
	if i.enter() == nil {
		defer i.leave()
		i.removeClones()
	}
}

func (i *Image) removeClones() {
	i.index.mu.Lock()
	var over []*clone
	for _, c := range i.clones {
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
	i.clones = slices.DeleteFunc(i.clones, func(c *clone) bool { return slices.Contains(over, c) })
}

// remove deletes an incomplete clone. If that fails, the next open of the disk deletes it.
func (c *clone) remove(d *Disk) {
	if c.leave() && d.Err() == nil {
		_ = removeDir(d.volumes, c.dir) // without c.turn, which a writer may still be waiting for
		if c.layer != nil {
			_ = c.layer.Delete()
			c.history.mayReclaim.Store(true) // the base may have kept extents for it
		}
	}
}

// leave closes the clone's file. It returns false if the clone was already committed or removed.
func (c *clone) leave() bool {
	c.turn.Lock()
	defer c.turn.Unlock()
	if c.gone {
		return false
	}
	c.closeFiles()
	return true
}
