package copying

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/changes"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// clone is an attempt to create a snapshot or clone of an image. Until it is complete, it consists
// of this in-memory state and a temporary directory, which the next open of the disk removes.
type clone struct {
	block.Clone
	*index.Capture
	from        *Copier
	disk        *device.Device
	dir         string   // in volumes/
	img         vfs.File // its head.img
	sums        vfs.File // its head.sum, or nil; guarded by turn
	mayHaveSums bool     // the source may have checksums
	checked     bool     // the source verifies its checksums
	// perExtent means that the source composes each extent for the clone, even one without pending
	// regions. The clone then always has checksums.
	perExtent bool
	layout    *block.Layout // the source's layout record at the clone's point in time, or nil

	received map[block.GroupIndex]*receivedGroup // of Clone.ExtentGroups; guarded by turn

	donors []block.VolumeID // the volumes that may have the blocks of logs; guarded by turn, like the next field
	chosen []block.VolumeID // see chooseDonors

	// A logged snapshot has these instead of img and sums. A revert has only the chain.
	history *snapshot.History
	layer   *chain.Layer
	entry   *volume.Entry // the new volume's

	cut *changes.Interval // of the source's change record, if the snapshot is for a backup

	reverts *snapshot.Logged // the source, if the base of its chain may become the new image

	// turn is held while reflinking a region, and while completing or removing the clone.
	turn   device.Turn
	gone   bool // the directory was renamed or removed; guarded by turn
	warned bool // a relocated block stayed unshared, which is logged once; guarded by turn
}

// receivedExtent describes an extent in the clone.
type receivedExtent struct {
	lost   bool   // a resync must supply it
	legacy bool   // the pages that are not stored stand for absent checksums
	stored uint32 // see Slot.Paged
}

// receivedGroup is the extents of one extent group.
type receivedGroup [block.ExtentsPerGroup]receivedExtent

// extent returns the clone's description of an extent that it takes. Called with c.turn held.
func (c *clone) extent(e block.ExtentIndex) *receivedExtent {
	return &c.received[e.GroupOf()][e%block.ExtentsPerGroup]
}

// has reports whether the new image has an extent. Called with c.turn held.
func (c *clone) has(e block.ExtentIndex) bool { return c.Takes(e) && !c.extent(e).lost }

// StartClone fixes the point in time of a clone; see Image.StartClone.
func (cp *Copier) StartClone(spec block.Clone) error {
	earlier := cp.completed()
	cp.EndClones(index.ErrAnother)
	if err := cp.checkClone(spec); err != nil {
		return err
	}
	c := &clone{
		Clone: spec, from: cp, disk: cp.Disk, turn: device.NewTurn(), received: make(map[block.GroupIndex]*receivedGroup, len(spec.ExtentGroups)),
		dir: fmt.Sprintf("%s%s.%d", device.Unfinished, spec.Volume, cp.shared.attempts.Add(1)),
	}
	c.Capture = cp.Captures.New(spec, c)
	for _, group := range spec.ExtentGroups {
		c.received[group] = new(receivedGroup)
	}
	if c.Snapshot {
		c.entry = cp.Images.EntryFor(c.Volume)
	}
	cp.content.plan(c, earlier)
	err := c.create()
	if err == nil {
		err = cp.takeMoment(c)
	}
	if err != nil {
		c.remove()
	}
	return err
}

func (cp *Copier) checkClone(c block.Clone) error {
	if err := block.ValidateSize(c.Size); err != nil {
		return err
	}
	size := cp.Size()
	groups := cp.Index.Geometry.ExtentGroups(size)
	if c.Volume.IsZero() || c.Volume == cp.ID || c.Generation == 0 || c.Size < size ||
		slices.ContainsFunc(c.ExtentGroups, func(r block.GroupIndex) bool { return int64(r) >= groups }) {
		return fmt.Errorf("%w: a clone of %d bytes at generation %d with %d extent groups, from a volume of %d bytes", block.ErrInvalid, c.Size, c.Generation, len(c.ExtentGroups), size)
	}
	return nil
}

// create makes the directory and head.img, without a sync.
func (c *clone) create() (err error) {
	if err := c.disk.Volumes.Mkdir(c.dir); err != nil || c.Snapshot {
		return err
	}
	if c.img, err = c.disk.OpenFile(c.dir, datafile.FileName, vfs.Create|vfs.Exclusive); err != nil {
		return err
	}
	if err := c.img.Truncate(c.Size); !errors.Is(err, block.ErrTooLarge) {
		return err
	}
	var end int64 // beyond the file system's limit, the file has to hold only its extent groups
	for _, r := range c.ExtentGroups {
		end = max(end, int64(r.First()+block.ExtentsPerGroup)*c.disk.Geometry.ExtentSize)
	}
	return c.img.Truncate(min(end, c.Size))
}

// takeMoment fixes the clone's point in time: the new volume gets the image's current contents.
func (cp *Copier) takeMoment(c *clone) error {
	cp.clonesMu.Lock()
	defer cp.clonesMu.Unlock()
	return c.Start(c.Clone, index.CaptureScope{Regions: !c.Snapshot, Extents: c.perExtent}, func() {
		c.mayHaveSums, c.layout = (c.HadSums || c.perExtent) && !c.Snapshot, cp.CurrentLayout()
		if c.checked = cp.content.checksumsOn(); c.Snapshot && c.layer == nil {
			c.appendLayer(cp.Index)
		}
		if len(c.Baselines) > 0 {
			c.cut = cp.Changes.Cut(c.ExtentGroups)
		}
		cp.clones = append(cp.clones, c)
	})
}

func (cp *Copier) finishClone(ctx context.Context, c *clone) error {
	cp.RemoveClones()
	if c == nil {
		return fmt.Errorf("%w: no clone is in progress", block.ErrStale)
	}
	if err := c.tryRevert(ctx); err != nil {
		return err
	}
	if c.Outcome() == nil {
		// No request waits for all regions, so their progress must not suspend the disk's timeouts.
		if err := cp.cloneRest(ctx, c, c.Extents, func() {}); err != nil {
			return err
		}
		err := cp.content.commitGiven(c)
		if err == nil {
			err = cp.complete(c)
		}
		if err != nil {
			c.End(cp.Disk.FailOnIOError(err))
		}
	}
	cp.RemoveClones()
	if err := c.Outcome(); !errors.Is(err, errWhole) {
		return err
	}
	return nil
}

// errWhole is the outcome of a successful clone.
var errWhole = errors.New("the new volume is complete")

// cloneInto returns the latest attempt to clone this image into the volume, or nil.
func (cp *Copier) cloneInto(volume block.VolumeID) *clone {
	cp.clonesMu.Lock()
	defer cp.clonesMu.Unlock()
	for _, c := range slices.Backward(cp.clones) {
		if c.Volume == volume {
			return c
		}
	}
	return nil
}

// EndClones aborts the clone in progress and drops the state of completed clones.
func (cp *Copier) EndClones(why error) {
	cp.clonesMu.Lock()
	defer cp.clonesMu.Unlock()
	for _, c := range cp.clones {
		c.End(why)
	}
	cp.clones = slices.DeleteFunc(cp.clones, func(c *clone) bool { return errors.Is(c.Outcome(), errWhole) })
}

// RemoveClones deletes the files of aborted clones.
func (cp *Copier) RemoveClones() {
	cp.clonesMu.Lock()
	var over []*clone
	for _, c := range cp.clones {
		if c.Outcome() != nil && !errors.Is(c.Outcome(), errWhole) {
			over = append(over, c)
		}
	}
	cp.clonesMu.Unlock()
	for _, c := range over {
		c.remove()
	}
	cp.clonesMu.Lock()
	defer cp.clonesMu.Unlock()
	cp.clones = slices.DeleteFunc(cp.clones, func(c *clone) bool { return slices.Contains(over, c) })
}

// remove deletes an incomplete clone. If that fails, the next open of the disk deletes it.
func (c *clone) remove() {
	if c.cut != nil { // or failed attempts would accumulate
		c.from.Changes.Prune(c.Baselines)
	}
	if c.leave() && c.disk.Err() == nil {
		_ = device.RemoveDir(c.disk.Volumes, c.dir) // without c.turn, which a writer may still be waiting for
		if c.layer != nil {
			_ = c.layer.Delete()
			c.history.MayReclaim.Store(true) // the base may have kept extents for it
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

// Finisher returns a function that completes the latest attempt to clone the image into a volume.
func (cp *Copier) Finisher(volume block.VolumeID) func(context.Context) error {
	c, what := cp.cloneInto(volume), fmt.Sprintf("finish cloning volume %s into %s", cp.Name, volume)
	return func(ctx context.Context) error {
		return cp.Operation(what, func() error { return cp.finishClone(ctx, c) })
	}
}

// Abort ends the latest attempt to clone the image into a volume, unless that is complete.
func (cp *Copier) Abort(volume block.VolumeID) {
	if c := cp.cloneInto(volume); c != nil {
		c.End(fmt.Errorf("%w: the clone attempt was abandoned", block.ErrStale))
	}
}

// completed lists the volumes of the completed clones that the copier remembers.
func (cp *Copier) completed() (ids []block.VolumeID) {
	cp.clonesMu.Lock()
	defer cp.clonesMu.Unlock()
	for _, c := range cp.clones {
		if errors.Is(c.Outcome(), errWhole) {
			ids = append(ids, c.Volume)
		}
	}
	return ids
}

// appendLayer fixes the content of a logged snapshot. No write can begin meanwhile.
func (c *clone) appendLayer(x *index.Index) {
	var held grid.Ranges
	for e := range c.Extents {
		held.Add(x.RangeOf(e).Clip(grid.Range{End: c.Limit}))
	}
	c.entry.Cloning.Add(1)
	c.layer = c.history.Chain.Append(c.Volume, grid.Ranges{{End: block.MaxVolumeSize}}.Without(held))
}

// link returns the place of the new image in a chain, if it has one.
func (c *clone) link() index.Link {
	if c.layer == nil {
		return index.Link{}
	}
	return index.Link{Chain: c.history.ID, Layer: uint32(c.layer.Number)}
}

// closeFiles ends the attempt's hold on its files or its layer. Called once, with c.turn held.
func (c *clone) closeFiles() {
	device.CloseAll(c.img, c.sums)
	if c.reverts != nil {
		h := c.reverts.History
		h.Retired.Cloning.Add(-1)
		h.MayReclaim.Store(true)
	}
	if c.gone = true; c.layer != nil {
		c.entry.Cloning.Add(-1)
	}
}

// syncFiles makes the data of a plain clone durable.
func (c *clone) syncFiles() error {
	if c.layer != nil {
		return nil
	}
	return errors.Join(c.img.Sync(), c.syncSums(), c.img.Evict())
}
