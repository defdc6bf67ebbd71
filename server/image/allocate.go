package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// Allocate durably allocates every extent of the groups, zero-filled, at g, which must be the sealed
// generation. It is idempotent. ErrPrecondition: an extent allocated in an older generation has
// been written, and is left untouched. ErrStale: g is below the sealed generation. ErrNoSpace: no
// extent can be assumed to be allocated.
func (i *Image) Allocate(g block.Generation, groups []block.GroupIndex) error {
	what := fmt.Sprintf("allocate extents of volume %s at generation %d", i.handle.Name, g)
	return i.handle.Operation(what, func() error {
		if err := i.content.Vacate(groups, nil); err != nil {
			return err
		}
		return i.index.Allocate(g, groups)
	})
}

// Restore durably allocates the missing extents of committed groups: missed allocations, damaged
// records, and data that head.img lost. They are zero-filled and fully marked behind, so that a
// resync compares all of them, and any remains of their data are discarded. Present extents are
// unchanged.
//
// If the disk was rolled back, groups must list every group committed here. All are then fully marked
// behind, and Content becomes g. g must be the sealed generation. Restore is idempotent and returns
// the errors of Allocate.
func (i *Image) Restore(g block.Generation, groups []block.GroupIndex) error {
	what := fmt.Sprintf("restore extent groups of volume %s at generation %d", i.handle.Name, g)
	return i.handle.Operation(what, func() error {
		if err := i.content.Vacate(groups, i.Lost(groups)); err != nil {
			return err
		}
		return i.index.Restore(g, groups)
	})
}

// Arrive durably allocates the extent groups as migration targets, zero-filled, at g, which must be
// the sealed generation. They can be read and written, but do not belong to this disk until Settle;
// after a crash Unsettled reports them. Arrive discards the data of any earlier call, including one
// of the same attempt. ErrPrecondition: an extent was written here and is not migrating, so Settle
// must run first. Other errors are those of Allocate.
func (i *Image) Arrive(g block.Generation, groups []block.GroupIndex) error {
	what := fmt.Sprintf("receive extent groups of volume %s at generation %d", i.handle.Name, g)
	return i.handle.Operation(what, func() error { return i.arrive(g, groups) })
}

// arrive first gives the snapshots what they need of the groups, because saves must not hold the
// extents.
func (i *Image) arrive(g block.Generation, groups []block.GroupIndex) error {
	if err := i.content.PreserveBlank(groups); err != nil {
		return err
	}
	if err := i.index.DiscardArrivals(g, groups); err != nil {
		return err
	}
	if err := i.content.Vacate(groups, nil); err != nil {
		return err
	}
	return i.index.Arrive(g, groups)
}

// Settle durably ends migrations. The extent groups in here become this disk's own. Those in gone
// are deallocated and their space is freed. g must be the sealed generation, or the error is
// ErrStale or ErrPrecondition. Settle is idempotent, and after a crash Unsettled reports the
// remaining work. The caller must start no more writes to a group in gone; Settle waits for those
// in progress. ErrInvalid: a group is in both lists.
func (i *Image) Settle(g block.Generation, here, gone []block.GroupIndex) error {
	return i.handle.Operation(fmt.Sprintf("finish migrating extent groups of volume %s at generation %d", i.handle.Name, g), func() error {
		return i.disk.device.Freeing(func() error { return i.settleGroups(g, here, gone) })
	})
}

func (i *Image) settleGroups(g block.Generation, here, gone []block.GroupIndex) error {
	if err := i.content.PreserveBlank(gone); err != nil {
		return err
	}
	if err := i.index.Settle(g, here, gone); err != nil {
		return err
	}
	return i.content.ReclaimExtentGroups(gone)
}

// Unsettled compares the image with the extent groups committed on this disk. Both results are
// sorted. groups lists those for Settle to decide: their migration was interrupted, or they were
// written here in a generation up to moved and then migrated away. strangers are all other written
// extents outside the committed groups. A group is committed before it is written, so strangers
// prove that the caller's metadata is older than this disk. If the volume has left the disk, groups
// also lists those with only preallocated blocks, which likewise follow the commit.
func (i *Image) Unsettled(committed []block.GroupIndex, moved block.Generation) (groups []block.GroupIndex, strangers []block.ExtentIndex, err error) {
	if err := i.handle.Enter(); err != nil {
		return nil, nil, err
	}
	defer i.handle.Leave()
	return i.index.Unsettled(committed, moved)
}
