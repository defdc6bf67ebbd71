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
	*capture
	image   *Image
	dir     string        // in volumes/
	img     vfs.File      // its head.img
	sums    vfs.File      // its head.sum, or nil; guarded by turn
	format2 bool          // the source may have checksums
	checked bool          // the source verifies its checksums
	layout  *block.Layout // the source's layout record at the clone's point in time, or nil

	received map[block.RunIndex]*receivedGroup // of Cut.Runs; guarded by turn

	donors []block.VolumeID // see donorsFor; guarded by turn, like the next field
	chosen []block.VolumeID // see chooseDonors

	// A logged snapshot has these instead of img and sums.
	history *history
	layer   *chain.Layer
	holder  *holder // the new volume's

	reverts *history // the source's chain, if its base may become the new image

	// turn is held while reflinking a region, and while completing or removing the clone.
	turn   turn
	gone   bool // the directory was renamed or removed; guarded by turn
	warned bool // a relocated block stayed unshared, which is logged once; guarded by turn
}

// receivedExtent describes an extent in the clone.
type receivedExtent struct {
	lost   bool   // a resync must supply it
	legacy bool   // the pages that are not stored stand for absent checksums
	stored uint32 // see slot.paged
}

// receivedGroup is the extents of one extent group.
type receivedGroup [block.ExtentsPerRun]receivedExtent

// extent returns the clone's description of an extent that it takes. Called with c.turn held.
func (c *clone) extent(e block.ExtentIndex) *receivedExtent {
	return &c.received[e.RunOf()][e%block.ExtentsPerRun]
}

// has reports whether the new image has an extent. Called with c.turn held.
func (c *clone) has(e block.ExtentIndex) bool { return c.takes(e) && !c.extent(e).lost }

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
		Cut: spec, image: i, donors: donors, turn: newTurn(), received: make(map[block.RunIndex]*receivedGroup, len(spec.Runs)),
		dir: fmt.Sprintf("%s%s.%d", unfinished, spec.Volume, i.disk.clones.Add(1)),
	}
	c.capture = i.index.newCapture(spec, c)
	for _, run := range spec.Runs {
		c.received[run] = new(receivedGroup)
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
	size := i.Size()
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
	i.clonesMu.Lock()
	defer i.clonesMu.Unlock()
	return c.start(c.Cut, captureScope{regions: !c.Logged, extents: i.logged != nil}, func() {
		c.format2, c.layout = (c.hadSums || i.logged != nil) && !c.Logged, i.layout.last.Load()
		if c.checked = i.verifies(); c.Logged && c.layer == nil {
			c.appendLayer(i.index)
		}
		i.clones = append(i.clones, c)
	})
}

// give reflinks those of the given regions that are pending, so that they can be modified. A failed
// reflink aborts the clone; the writer sees no error.
func (c *clone) give(e block.ExtentIndex, regions uint64) {
	i := c.image
	pending, whole := c.claim(e, regions)
	if pending &= regions; pending == 0 && !whole {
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
	x := i.index
	if pending, _ := c.pending(e); pending>>region&1 == 0 {
		return
	}
	off := int64(e)*x.geometry.ExtentSize + int64(region)*x.geometry.RegionSize()
	if err := i.cloneData(c, grid.Range{Off: off, End: min(off+x.geometry.RegionSize(), c.limit)}); err != nil {
		i.abandonClone(c, err)
		return
	}
	c.release(e, 1<<region)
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
	c.end(fmt.Errorf("disk %s: %w", i.disk.name, err))
}

// giveAll reflinks the pending regions of extents that are about to be removed.
func (c *clone) giveAll(extents []block.ExtentIndex) error {
	i := c.image
	began := time.Now()
	return i.cloneRest(context.Background(), c, slices.Values(extents), func() { i.disk.queue.advanced(began) })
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
	if c.outcome() == nil {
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
			c.end(i.disk.failOnIOError(err))
		}
	}
	i.removeClones()
	if err := c.outcome(); !errors.Is(err, errWhole) {
		return err
	}
	return nil
}

// errWhole is the outcome of a successful clone.
var errWhole = errors.New("the new volume is complete")

// cloneInto returns the latest attempt to clone this image into the volume, or nil.
func (i *Image) cloneInto(volume block.VolumeID) *clone {
	i.clonesMu.Lock()
	defer i.clonesMu.Unlock()
	for _, c := range slices.Backward(i.clones) {
		if c.Volume == volume {
			return c
		}
	}
	return nil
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
		c.give(e, 0) // its checksums
		pending := c.claimRest(e)
		for start := int64(e) * g.ExtentSize; pending != 0; pending &= pending - 1 {
			if ctx.Err() != nil {
				return fmt.Errorf("%w: %w", block.ErrUnavailable, ctx.Err())
			}
			if c.outcome() != nil {
				return nil
			}
			region := bits.TrailingZeros64(pending)
			at, err := dataFrom(i.skipBlank(start+int64(region)*g.RegionSize(), start+g.ExtentSize))
			if err != nil {
				i.disk.noteReadError(err)
				c.end(err)
				return nil
			}
			if at >= start+g.ExtentSize { // only holes remain, and a write would reflink first
				c.release(e, pending)
				break
			}
			if at >= start+int64(region+1)*g.RegionSize() {
				c.release(e, 1<<region)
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
		c.end(fmt.Errorf("%w: the clone attempt was abandoned", block.ErrStale))
	}
}

// endClones aborts the clone in progress and drops the state of completed clones.
func (i *Image) endClones(why error) {
	i.clonesMu.Lock()
	defer i.clonesMu.Unlock()
	for _, c := range i.clones {
		c.end(why)
	}
	i.clones = slices.DeleteFunc(i.clones, func(c *clone) bool { return errors.Is(c.outcome(), errWhole) })
}

// RemoveCuts deletes the files of aborted clones. It can be slow.
func (i *Image) RemoveCuts() {
	if i.enter() == nil {
		defer i.leave()
		i.removeClones()
	}
}

func (i *Image) removeClones() {
	i.clonesMu.Lock()
	var over []*clone
	for _, c := range i.clones {
		if c.outcome() != nil && !errors.Is(c.outcome(), errWhole) {
			over = append(over, c)
		}
	}
	i.clonesMu.Unlock()
	for _, c := range over {
		c.remove(i.disk)
	}
	i.clonesMu.Lock()
	defer i.clonesMu.Unlock()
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
