package image

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/vfs"
)

// clone is an attempt to create a snapshot or clone of an image. Until it is complete, it consists
// of this in-memory state and a temporary directory, which the next open of the disk removes.
type clone struct {
	block.Cut
	*capture
	from    *copier
	disk    *device
	dir     string   // in volumes/
	img     vfs.File // its head.img
	sums    vfs.File // its head.sum, or nil; guarded by turn
	format2 bool     // the source may have checksums
	checked bool     // the source verifies its checksums
	// perExtent means that the source composes each extent for the clone, even one without pending
	// regions. The clone then always has checksums.
	perExtent bool
	layout    *block.Layout // the source's layout record at the clone's point in time, or nil

	received map[block.RunIndex]*receivedGroup // of Cut.Runs; guarded by turn

	donors []block.VolumeID // the volumes that may have the blocks of logs; guarded by turn, like the next field
	chosen []block.VolumeID // see chooseDonors

	// A logged snapshot has these instead of img and sums.
	history *history
	layer   *chain.Layer
	entry   *volumeEntry // the new volume's

	reverts *logged // the source, if the base of its chain may become the new image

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

// startClone fixes the point in time of a clone; see Image.Cut.
func (i *copier) startClone(spec block.Cut) error {
	earlier := i.completed()
	i.endClones(errAnother)
	if !i.disk.reflink && !spec.Logged {
		return fmt.Errorf("%w: the file system of disk %s cannot share blocks between files; use XFS made with reflink=1", block.ErrUnsupported, i.disk.name)
	}
	if err := i.checkClone(spec); err != nil {
		return err
	}
	spec.Logged = spec.Logged && spec.Snapshot
	c := &clone{
		Cut: spec, from: i, disk: i.disk, turn: newTurn(), received: make(map[block.RunIndex]*receivedGroup, len(spec.Runs)),
		dir: fmt.Sprintf("%s%s.%d", unfinished, spec.Volume, i.shared.attempts.Add(1)),
	}
	c.capture = i.index.newCapture(spec, c)
	for _, run := range spec.Runs {
		c.received[run] = new(receivedGroup)
	}
	if c.Logged {
		c.entry = i.images.entryFor(c.Volume)
	}
	i.content.plan(c, earlier)
	err := c.create(i.disk.volumes, i.index.geometry)
	if err == nil {
		err = i.takeMoment(c)
	}
	if err != nil {
		c.remove(i.disk)
	}
	return err
}

func (i *copier) checkClone(c block.Cut) error {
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
func (i *copier) takeMoment(c *clone) error {
	i.clonesMu.Lock()
	defer i.clonesMu.Unlock()
	return c.start(c.Cut, captureScope{regions: !c.Logged, extents: c.perExtent}, func() {
		c.format2, c.layout = (c.hadSums || c.perExtent) && !c.Logged, i.currentLayout()
		if c.checked = i.content.checksumsOn(); c.Logged && c.layer == nil {
			c.appendLayer(i.index)
		}
		i.clones = append(i.clones, c)
	})
}

func (i *copier) finishClone(ctx context.Context, c *clone) error {
	i.removeClones()
	if c == nil {
		return fmt.Errorf("%w: no clone is in progress", block.ErrStale)
	}
	if err := c.tryRevert(ctx); err != nil {
		return err
	}
	if c.outcome() == nil {
		// No request waits for all regions, so their progress must not suspend the disk's timeouts.
		if err := i.cloneRest(ctx, c, c.extents, func() {}); err != nil {
			return err
		}
		err := i.content.commitGiven(c)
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
func (i *copier) cloneInto(volume block.VolumeID) *clone {
	i.clonesMu.Lock()
	defer i.clonesMu.Unlock()
	for _, c := range slices.Backward(i.clones) {
		if c.Volume == volume {
			return c
		}
	}
	return nil
}

// endClones aborts the clone in progress and drops the state of completed clones.
func (i *copier) endClones(why error) {
	i.clonesMu.Lock()
	defer i.clonesMu.Unlock()
	for _, c := range i.clones {
		c.end(why)
	}
	i.clones = slices.DeleteFunc(i.clones, func(c *clone) bool { return errors.Is(c.outcome(), errWhole) })
}

// removeClones deletes the files of aborted clones.
func (i *copier) removeClones() {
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
func (c *clone) remove(d *device) {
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

// finisher returns a function that completes the latest attempt to clone the image into a volume.
func (i *copier) finisher(volume block.VolumeID) func(context.Context) error {
	c, what := i.cloneInto(volume), fmt.Sprintf("finish cloning volume %s into %s", i.name, volume)
	return func(ctx context.Context) error {
		return i.operation(what, func() error { return i.finishClone(ctx, c) })
	}
}

// abort ends the latest attempt to clone the image into a volume, unless that is complete.
func (i *copier) abort(volume block.VolumeID) {
	if c := i.cloneInto(volume); c != nil {
		c.end(fmt.Errorf("%w: the clone attempt was abandoned", block.ErrStale))
	}
}

// completed lists the volumes of the completed clones that the copier remembers.
func (i *copier) completed() (ids []block.VolumeID) {
	i.clonesMu.Lock()
	defer i.clonesMu.Unlock()
	for _, c := range i.clones {
		if errors.Is(c.outcome(), errWhole) {
			ids = append(ids, c.Volume)
		}
	}
	return ids
}
