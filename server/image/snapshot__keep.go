package image

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file frees the data that a base keeps only for its snapshots.

// strayRuns lists the extent groups that an image keeps although no chain can read it. A snapshot
// attempt leaves them if it ends before its chain's first commit. A chain that has lost its link to
// the image counts, because a rescue still reads it.
func (s *histories) strayRuns(v *handle) []block.RunIndex {
	runs := v.index.keptRuns()
	if len(runs) == 0 || slices.ContainsFunc(s.of(v.id), (*history).mayReadLiveImage) {
		return nil
	}
	return runs
}

func (h *history) mayReadLiveImage() bool {
	return !h.retired.exists.Load() && (h.open() != nil || h.chain.UsesBase() && len(h.chain.Layers()) > 0)
}

// hasSnapshots reports whether the image is the base of any layer.
func (i *sourceImage) hasSnapshots() bool { return i.baseChain().hasLayers() }

// vacate prepares extent groups for their allocation: the snapshots get what they need of them.
// lost lists those of their extents that the image should have had.
func (i *sourceImage) vacate(runs []block.RunIndex, lost []block.ExtentIndex) error {
	i.noteLostExtents(lost)
	extents, _ := i.index.extentsOf(runs) // the allocation reports an invalid group
	for _, e := range extents {
		if !i.index.kept(e) {
			continue
		}
		if err := i.evacuate(i.index.rangeOf(e)); err != nil {
			return err
		}
		if err := i.reclaim(e); err != nil {
			return err
		}
	}
	return i.preserveBlank(runs)
}

// evacuate saves a range of one extent that is about to be freed, if the disk has room for that.
func (i *sourceImage) evacuate(r grid.Range) error {
	if err := i.handOver(r); err != nil {
		return err
	}
	if hole, _ := isHole(i.img, r.Off, r.Len()); !hole && i.mustSave(r.Off, r.Len()) {
		if err := i.disk.room(r.Len()); err != nil {
			return err
		}
	}
	return i.preserve(chain.Change{Ranges: grid.Ranges{r}})
}

// reclaimable reports whether only snapshots can have a use for an extent's data.
func (i *sourceImage) reclaimable(e block.ExtentIndex) bool {
	if !i.retired() {
		return i.index.kept(e)
	}
	return i.index.holds(e) && !i.reverting()
}

// reclaimRuns is reclaim for whole extent groups.
func (i *sourceImage) reclaimRuns(runs []block.RunIndex) error {
	for _, run := range runs {
		for e := run.First(); e < run.First()+block.ExtentsPerRun; e++ {
			if err := i.reclaim(e); err != nil {
				return err
			}
		}
	}
	return nil
}

// reclaim frees the blocks of an extent that neither the volume nor a snapshot needs.
func (i *sourceImage) reclaim(e block.ExtentIndex) error { return i.reclaimIf(e, i.reclaimable) }

func (i *sourceImage) reclaimIf(e block.ExtentIndex, unused func(block.ExtentIndex) bool) error {
	if !unused(e) {
		return nil
	}
	whole := i.index.rangeOf(e)
	freeHeld := func(unneeded grid.Ranges) error {
		if !unused(e) {
			return nil
		}
		all := len(unneeded) == 1 && unneeded[0] == whole
		for _, r := range unneeded.Union(i.blankIn(whole)).Within(grid.Ranges{{End: i.Size()}}) {
			// The writers of a live base wait meanwhile, so short ranges stay until they have grown.
			if !all && !i.retired() && r.Len() < block.MaxFill {
				continue
			}
			if err := i.freeRange(r); err != nil {
				return i.disk.failUnlessFull(err)
			}
		}
		if all {
			return i.dropRecord(e)
		}
		return nil
	}
	free := func(unneeded grid.Ranges) error {
		return i.index.holdExtents(func() error { return freeHeld(unneeded) })
	}
	if h := i.baseChain(); h != nil {
		return h.chain.Unneeded(i.asBase(), whole, free)
	}
	return free(grid.Ranges{whole})
}

// inherit makes the source's closed image the retired base. The caller keeps it closed.
func (h *history) inherit(live *volumeEntry) (retired bool, err error) {
	d, base := h.disk, h.retired
	if err := d.volumes.Rename(h.id.source.String(), d.volumes, base.dir); err != nil {
		return false, d.failOnIOError(err)
	}
	live.exists.Store(false)
	if err := d.volumes.Sync(); err != nil {
		return false, d.fail(err)
	}
	base.exists.Store(true)
	h.mayReclaim.Store(true)
	return true, nil
}

// retireCorrupt leaves an image that cannot be opened to the newest chain that it may be the base of.
// Its data may be the last copy of those snapshots.
func (s *histories) retireCorrupt(live *volumeEntry) (retired bool, err error) {
	var heir *history
	for _, h := range s.of(live.id) {
		h.hasBase.Store(false)
		if err := h.open(); errors.Is(err, block.ErrCorrupt) {
			continue
		} else if err != nil {
			return false, err
		}
		if !h.retired.exists.Load() && h.chain.UsesBase() && (heir == nil || h.id.n > heir.id.n) {
			heir = h
		}
	}
	if heir == nil || len(heir.chain.Layers()) == 0 {
		return false, nil
	}
	if retired, err = heir.inherit(live); errors.Is(err, block.ErrNotFound) {
		return false, nil
	}
	return retired, err
}
