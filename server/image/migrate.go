package image

import (
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// Arrive durably allocates the extent groups as migration targets, zero-filled, at g, which must be
// the sealed generation. They can be read and written, but do not belong to this disk until Settle;
// after a crash Unsettled reports them. Arrive discards the data of any earlier call, including one
// of the same attempt. ErrPrecondition: an extent was written here and is not migrating, so Settle
// must run first. Other errors are those of Birth.
func (i *Image) Arrive(g block.Generation, runs []block.RunIndex) error {
	what := fmt.Sprintf("receive extent groups of volume %s at generation %d", i.name, g)
	return i.operation(what, func() error { return i.arrive(g, runs) })
}

// arrive first gives the snapshots what they need of the groups, because saves must not hold the
// extents.
func (i *Image) arrive(g block.Generation, runs []block.RunIndex) error {
	if err := i.preserveBlank(runs); err != nil {
		return err
	}
	if err := i.index.discardArrivals(g, runs); err != nil {
		return err
	}
	if err := i.vacate(runs); err != nil {
		return err
	}
	return i.index.arrive(g, runs)
}

// Settle durably ends migrations. The extent groups in here become this disk's own. Those in gone
// are deallocated and their space is freed. g must be the sealed generation, or the error is
// ErrStale or ErrPrecondition. Settle is idempotent, and after a crash Unsettled reports the
// remaining work. The caller must start no more writes to a group in gone; Settle waits for those
// in progress. ErrInvalid: a group is in both lists.
func (i *Image) Settle(g block.Generation, here, gone []block.RunIndex) error {
	return i.operation(fmt.Sprintf("finish migrating extent groups of volume %s at generation %d", i.name, g), func() error {
		return i.disk.freeing(func() error { return i.settle(g, here, gone) })
	})
}

func (i *Image) settle(g block.Generation, here, gone []block.RunIndex) error {
	if err := i.preserveBlank(gone); err != nil {
		return err
	}
	if err := i.index.settle(g, here, gone); err != nil {
		return err
	}
	if i.logged != nil {
		return i.logged.reclaimRuns(gone)
	}
	return i.reclaimRuns(gone)
}

// freeAll durably releases the space of extents that are being removed.
func (i *Image) freeAll(extents []block.ExtentIndex) error {
	began := time.Now()
	for _, e := range extents {
		if err := errors.Join(i.sums.forget(e, false), i.free(e)); err != nil {
			return i.disk.failUnlessFull(err)
		}
		i.disk.queue.advanced(began)
	}
	return i.syncAll()
}

// free releases the space of an extent that is being removed. Its record keeps Birth away, and the
// index's hold on the extents keeps Arrive and Restore away.
func (i *Image) free(e block.ExtentIndex) error {
	extent := i.index.geometry.ExtentSize
	start, end := int64(e)*extent, min(i.Size(), (int64(e)+1)*extent)
	if end <= start {
		return nil
	}
	err := i.trim(start, end-start)
	if err != nil {
		i.punched.Store(true) // the holes punched so far will not be synced
	}
	return err
}

// Unsettled compares the image with the extent groups committed on this disk. Both results are
// sorted. runs are the groups for Settle to decide: their migration was interrupted, or they were
// written here in a generation up to moved and then migrated away. strangers are all other written
// extents outside the committed groups. A group is committed before it is written, so strangers
// prove that the caller's metadata is older than this disk. If the volume has left the disk, runs
// also has the groups with only preallocated blocks, which likewise follow the commit.
func (i *Image) Unsettled(committed []block.RunIndex, moved block.Generation) (runs []block.RunIndex, strangers []block.ExtentIndex, err error) {
	if err := i.enter(); err != nil {
		return nil, nil, err
	}
	defer i.leave()
	return i.index.unsettled(committed, moved)
}

// takesNoSpace reports whether no block of an extent group is known to be allocated.
func (i *Image) takesNoSpace(run block.RunIndex) bool {
	size := i.index.geometry.RunSize()
	off := int64(run) * size
	if off >= i.Size() {
		return true
	}
	list, err := i.nextFragments(off, min(off+size, i.Size()))
	return err != nil || len(list) == 0
}
