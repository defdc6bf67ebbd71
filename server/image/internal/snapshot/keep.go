package snapshot

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// This file frees the data that a base keeps only for its snapshots.

// StrayExtentGroups lists the extent groups that an image keeps although no chain can read it. A snapshot
// attempt leaves them if it ends before its chain's first commit. A chain that has lost its link to
// the image counts, because a rescue still reads it.
func (s *Histories) StrayExtentGroups(v *volume.Handle) []block.GroupIndex {
	groups := v.Index.KeptExtentGroups()
	if len(groups) == 0 || slices.ContainsFunc(s.Of(v.ID), (*History).mayReadLiveImage) {
		return nil
	}
	return groups
}

func (h *History) mayReadLiveImage() bool {
	return !h.Retired.Exists.Load() && (h.Open() != nil || h.Chain.UsesBase() && len(h.Chain.Layers()) > 0)
}

// HasSnapshots reports whether the image is the base of any layer.
func (i *SourceImage) HasSnapshots() bool { return i.BaseChain().HasLayers() }

// Vacate prepares extent groups for their allocation: the snapshots get what they need of them.
// lost lists those of their extents that the image should have had.
func (i *SourceImage) Vacate(groups []block.GroupIndex, lost []block.ExtentIndex) error {
	i.noteLostExtents(lost)
	extents, _ := i.Index.ExtentsOf(groups) // the allocation reports an invalid group
	for _, e := range extents {
		if !i.Index.Kept(e) {
			continue
		}
		if err := i.Evacuate(i.Index.RangeOf(e)); err != nil {
			return err
		}
		if err := i.reclaim(e); err != nil {
			return err
		}
	}
	return i.PreserveBlank(groups)
}

// Evacuate saves a range of one extent that is about to be freed, if the disk has room for that.
func (i *SourceImage) Evacuate(r grid.Range) error {
	if err := i.handOver(r); err != nil {
		return err
	}
	if hole, _ := datafile.IsHole(i.Data.Raw, r.Off, r.Len()); !hole && i.MustSave(r.Off, r.Len()) {
		if err := i.Disk.Room(r.Len()); err != nil {
			return err
		}
	}
	return i.Preserve(chain.Change{Ranges: grid.Ranges{r}})
}

// Reclaimable reports whether only snapshots can have a use for an extent's data.
func (i *SourceImage) Reclaimable(e block.ExtentIndex) bool {
	if !i.Retired() {
		return i.Index.Kept(e)
	}
	return i.Index.Holds(e) && !i.reverting()
}

// ReclaimExtentGroups is reclaim for whole extent groups.
func (i *SourceImage) ReclaimExtentGroups(groups []block.GroupIndex) error {
	for _, group := range groups {
		for e := group.First(); e < group.First()+block.ExtentsPerGroup; e++ {
			if err := i.reclaim(e); err != nil {
				return err
			}
		}
	}
	return nil
}

// reclaim frees the blocks of an extent that neither the volume nor a snapshot needs.
func (i *SourceImage) reclaim(e block.ExtentIndex) error { return i.ReclaimIf(e, i.Reclaimable) }

// ReclaimIf frees the blocks of an extent that no snapshot needs, if unused accepts the extent.
func (i *SourceImage) ReclaimIf(e block.ExtentIndex, unused func(block.ExtentIndex) bool) error {
	if !unused(e) {
		return nil
	}
	whole := i.Index.RangeOf(e)
	freeHeld := func(unneeded grid.Ranges) error {
		if !unused(e) {
			return nil
		}
		all := len(unneeded) == 1 && unneeded[0] == whole
		for _, r := range unneeded.Union(i.BlankIn(whole)).Within(grid.Ranges{{End: i.Size()}}) {
			// The writers of a live base wait meanwhile, so short ranges stay until they have
			// grown.
			if !all && !i.Retired() && r.Len() < block.MaxFill {
				continue
			}
			if err := i.FreeRange(r); err != nil {
				return i.Disk.FailUnlessFull(err)
			}
		}
		if all {
			return i.DropRecord(e)
		}
		return nil
	}
	free := func(unneeded grid.Ranges) error {
		return i.Index.HoldExtents(func() error { return freeHeld(unneeded) })
	}
	if h := i.BaseChain(); h != nil {
		return h.Chain.Unneeded(i.AsBase(), whole, free)
	}
	return free(grid.Ranges{whole})
}

// Inherit makes the source's closed image the retired base. The caller keeps it closed.
func (h *History) Inherit(live *volume.Entry) (retired bool, err error) {
	d, base := h.Disk, h.Retired
	if err := d.Volumes.Rename(h.ID.Source.String(), d.Volumes, base.Dir); err != nil {
		return false, d.FailOnIOError(err)
	}
	live.Exists.Store(false)
	if err := d.Volumes.Sync(); err != nil {
		return false, d.Fail(err)
	}
	base.Exists.Store(true)
	h.MayReclaim.Store(true)
	return true, nil
}

// RetireCorrupt leaves an image that cannot be opened to the newest chain that it may be the base
// of. Its data may be the last copy of those snapshots.
func (s *Histories) RetireCorrupt(live *volume.Entry) (retired bool, err error) {
	var heir *History
	for _, h := range s.Of(live.ID) {
		h.HasBase.Store(false)
		if err := h.Open(); errors.Is(err, block.ErrCorrupt) {
			continue
		} else if err != nil {
			return false, err
		}
		if !h.Retired.Exists.Load() && h.Chain.UsesBase() && (heir == nil || h.ID.N > heir.ID.N) {
			heir = h
		}
	}
	if heir == nil || len(heir.Chain.Layers()) == 0 {
		return false, nil
	}
	if retired, err = heir.Inherit(live); errors.Is(err, block.ErrNotFound) {
		return false, nil
	}
	return retired, err
}
