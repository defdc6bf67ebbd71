package replica

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/iosched"
)

// seat is the state of a replica that must survive reopening its disk: the fence and the read
// lease.
type seat struct {
	fence
	lease   lease
	sealing chan struct{} // capacity 1: serializes seals, held across their I/O
	equal   atomic.Bool   // all replicas were in sync since the last seal: quarantined data can go
	copies  uint64        // number of Replica values created; guarded by the store's mu
}

// Copy is a handle to a replica: one volume on one open instance of one disk. After that instance
// fails, reads return ErrUnavailable and other operations ErrIO, and the caller must get a new handle
// from the Store. It is safe for concurrent use.
//
// Only the most recently sealed handle to a replica accepts operations. An older one returns ErrStale
// if its generation differs from that of the last seal, and ErrUnavailable otherwise.
type Copy struct {
	store *Store
	seat  *seat
	slot  *slot
	disk  *image.Disk
	desc  image.Description
	queue *iosched.Queue
	// number orders the seat's handles. A primary abandons one before it gets the next.
	number uint64
	ticket atomic.Pointer[ticket] // of its last Seal; nil: never sealed

	suggested atomic.Pointer[[]block.VolumeID] // see SuggestRelatives
	lineage   block.Lineage                    // see SuggestLineage
}

// Disk returns the disk that holds the replica.
func (c *Copy) Disk() block.DiskID { return c.disk.ID() }

// Remote is false, and Err is nil, because no link lies between the replica and its user.
func (*Copy) Remote() bool { return false }
func (*Copy) Err() error   { return nil }

// Congested reports whether the disk is working off a backlog; see server/primary/LOAD.md.
func (c *Copy) Congested() bool { return c.slot.congested.Load() || c.disk.Congested() }

// Standstill returns for how long the disk has completed no write although its probe waits.
func (c *Copy) Standstill() time.Duration { return time.Duration(c.slot.standstill.Load()) }

// Seal durably raises the replica's generation, after all admitted operations have finished and any
// read lease of another primary has ended. It creates the image if there is none. A
// Sealed.Generation below by.Admitted means that the disk was rolled back; every seal reports this
// until Restore has set the dirty bits.
//
// Operations already issued on this handle may run under either seal. A caller that cannot rule out
// such operations must seal a new handle.
//
// Errors:
//
//   - ErrStale: the disk has seen a higher generation.
//   - ErrPrecondition: the replica has data outside its committed extent groups that no migration
//     explains.
//   - ErrUnavailable: ctx ended before older operations, a lease or the image's preload did, and the
//     fence stays closed; or the primary has since sealed a newer handle, which remains usable.
//   - ErrIO: the disk instance has failed.
func (c *Copy) Seal(ctx context.Context, by block.Seal) (_ block.Sealed, err error) {
	defer func() {
		if err != nil {
			err = c.wrap("seal", err)
		}
	}()
	g := by.Generation
	select {
	case c.seat.sealing <- struct{}{}:
	case <-ctx.Done():
		return block.Sealed{}, fmt.Errorf("%w: an earlier seal has not finished: %w", block.ErrUnavailable, ctx.Err())
	}
	defer func() { <-c.seat.sealing }()
	if err := c.seat.shut(ctx, g, c.number); err != nil {
		return block.Sealed{}, err
	}
	c.seat.equal.Store(false)
	if err := c.discardBeforeSeal(ctx, by); err != nil {
		return block.Sealed{}, err
	}
	img, err := c.open(by.Size, by.Renew)
	if err == nil {
		err = img.Preload(ctx)
	}
	if err != nil {
		return block.Sealed{}, err
	}
	var unsettled []block.RunIndex
	if g >= img.Generation() { // otherwise img.Seal rejects the generation below
		if unsettled, err = examine(img, by); err != nil {
			return block.Sealed{}, err
		}
		if err = c.outwait(ctx, img.Generation(), by); err == nil && !by.Layouts {
			err = img.AbandonLayout()
		}
		if err != nil {
			return block.Sealed{}, err
		}
	}
	before, first := img.Content(), g > img.Generation()
	if err := img.Seal(g, by.Admitted); err != nil {
		return block.Sealed{}, err
	}
	c.store.cfg.Go(img.RemoveCuts) // can be slow
	if err = img.SetChecksums(by.Checksums); err == nil && first {
		err = img.MarkDamaged()
	}
	if err != nil {
		return block.Sealed{}, err
	}
	if img.Size() < by.Size {
		if err := img.Grow(by.Size); err != nil {
			return block.Sealed{}, err
		}
	}
	c.describe(img)
	s := block.Sealed{
		Incarnation: c.disk.Incarnation(), Generation: before,
		Unflushed: img.Unflushed(by.Born), Lost: img.Lost(by.Born), Unsettled: unsettled, Suspect: img.Suspect(),
		Layouts: by.Layouts, Stamp: img.Stamp(),
	}
	if err := c.disk.Err(); err != nil {
		return block.Sealed{}, err
	}
	t := &ticket{generation: g, img: img}
	c.ticket.Store(t)
	c.seat.open(t)
	return s, nil
}

// examine records whether the image was rolled back, and returns the extent groups to settle.
func examine(img *image.Image, by block.Seal) ([]block.RunIndex, error) {
	if err := img.RequireStamp(by.Stamp, by.Admitted); err != nil {
		return nil, err
	}
	moved := by.Moved
	// Since the rollback or the clone, any group may have migrated away.
	if img.Content() < by.Admitted || !img.Sealed() {
		moved = max(moved, img.Generation())
	}
	return compare(img, by.Born, moved)
}

// compare returns the extent groups to settle. It rejects a volume map that lacks groups which were
// written here and did not migrate away up to the given generation. Such a map comes from metadata
// restored from an old backup, and serving it would return zeros in place of data.
func compare(img *image.Image, allocated []block.RunIndex, moved block.Generation) ([]block.RunIndex, error) {
	unsettled, strangers, err := img.Unsettled(allocated, moved)
	if err != nil || len(strangers) == 0 {
		return unsettled, err
	}
	return nil, fmt.Errorf("%w: %d written extents on this disk (first: %d) are unknown to the metadata service, which must"+
		" have been restored from an older backup; restore a newer one",
		block.ErrPrecondition, len(strangers), strangers[0])
}

// describe rewrites volume.json if it is damaged or outdated. Only offline readers need the file,
// so a full disk does not prevent serving. An I/O error fails the disk instance, as usual.
func (c *Copy) describe(img *image.Image) {
	if d, ok := img.Description(); ok && d.Name == c.desc.Name && maps.Equal(d.Policy, c.desc.Policy) {
		return
	}
	if err := img.SetDescription(c.desc); err != nil {
		c.store.cfg.Log.Warn("cannot write volume.json", "volume_id", c.desc.ID.String(), "disk_id", c.disk.ID().String(), "err", err)
	}
}

// open opens or creates the image. If renew is set, it quarantines and replaces a corrupt one.
func (c *Copy) open(size int64, renew bool) (*image.Image, error) {
	img, err := c.disk.Image(c.desc.ID)
	if renew && errors.Is(err, block.ErrCorrupt) {
		c.store.cfg.Log.Warn("replacing an image that cannot be opened", "volume_id", c.desc.ID.String(), "disk_id", c.disk.ID().String(), "err", err)
		if err = c.disk.Quarantine(c.desc.ID, "it cannot be opened, and other replicas have its data: "+err.Error()); err == nil {
			img, err = c.disk.Image(c.desc.ID)
		}
		defer wake(c.slot.damage) // its snapshots are damaged too
		defer wake(c.slot.tidy)
	}
	if errors.Is(err, block.ErrNotFound) {
		img, err = c.create(size)
	}
	return img, err
}

// enter admits an operation of generation g, if this handle was the last to be sealed. The fence is
// shared by all instances, so an old instance's handle may pass it: its image then fails with ErrIO.
func (c *Copy) enter(g block.Generation) (*image.Image, error) {
	t := c.ticket.Load()
	if err := c.seat.enter(t, g); err != nil {
		return nil, c.wrap("use", err)
	}
	return t.img, nil
}

// use runs an operation of generation g inside the fence. Reads and writes call enter themselves.
func (c *Copy) use(g block.Generation, operation func(*image.Image) error) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	defer c.seat.exit()
	return operation(img)
}

// Birth durably allocates the extent groups, zero-filled; see image.Image.Allocate.
func (c *Copy) Birth(_ context.Context, g block.Generation, runs []block.RunIndex) error {
	return c.use(g, func(img *image.Image) error { return c.noteSpace(img.Birth(g, runs)) })
}

// Arrive durably allocates zero-filled extent groups as the target of a migration. The disk does
// not own them until Settle; see image.Image.Arrive.
func (c *Copy) Arrive(_ context.Context, g block.Generation, runs []block.RunIndex) error {
	c.store.notes.withdraw(key{c.disk.ID(), c.desc.ID}, c.store.cfg.Geometry, runs)
	return c.use(g, func(img *image.Image) error { return c.noteSpace(img.Arrive(g, runs)) })
}

// Settle durably ends a migration by keeping or removing extent groups; see image.Image.Settle.
func (c *Copy) Settle(_ context.Context, g block.Generation, here, gone []block.RunIndex) error {
	return c.use(g, func(img *image.Image) error { return c.noteSpace(img.Settle(g, here, gone)) })
}

// Cut starts a snapshot or clone of the extent groups' current contents on this disk; see
// image.Image.StartClone.
func (c *Copy) Cut(ctx context.Context, g block.Generation, cut block.Cut) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	cut.Relatives = c.relatives()
	err = c.noteSpace(img.Cut(cut))
	c.seat.exit()
	if errors.Is(err, block.ErrNoSpace) { // the image that a revert replaces may be all that can make room
		if failed := c.discardBeforeClone(ctx, cut.Volume); failed != nil {
			return fmt.Errorf("%w; discarding the replaced image failed: %v", err, failed)
		}
	}
	return err
}

// FinishCut returns when the clone is complete and durable; see image.Image.Finish. A seal
// aborts the clone instead of waiting for it.
func (c *Copy) FinishCut(ctx context.Context, g block.Generation, volume block.VolumeID) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	finish := img.Finish(volume) // inside the fence, so as not to finish a later primary's attempt
	c.seat.exit()
	if err := c.discardBeforeClone(ctx, volume); err != nil {
		return c.wrap("clone", err)
	}
	return c.noteSpace(finish(ctx))
}

// EndCut aborts a clone unless it is complete. It does not block.
func (c *Copy) EndCut(g block.Generation, volume block.VolumeID) {
	img, err := c.enter(g)
	if err != nil {
		return // a newer seal has ended it
	}
	defer c.seat.exit()
	img.EndCut(volume)
	c.store.cfg.Go(func() {
		wake(c.slot.damage) // the new image may have inherited bad blocks
		img.RemoveCuts()
		wake(c.slot.tidy)
	})
}

// Grow makes the image at least size bytes long, durably.
func (c *Copy) Grow(_ context.Context, g block.Generation, size int64) error {
	return c.use(g, func(img *image.Image) error {
		if img.Size() >= size {
			return nil
		}
		return img.Grow(size)
	})
}

// Status appends the allocation status of a range; see image.Image.Status.
func (c *Copy) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	t := c.ticket.Load()
	if t == nil {
		return dst, c.wrap("status", fmt.Errorf("%w: this replica was never sealed", block.ErrUnavailable))
	}
	return t.img.Status(dst, off, length, limit)
}

// noteSpace records an out-of-space error, so that the store signals when space is available.
func (c *Copy) noteSpace(err error) error {
	if err != nil && errors.Is(err, block.ErrNoSpace) {
		c.slot.starved.Store(true)
	}
	return err
}

func (c *Copy) wrap(op string, err error) error {
	return fmt.Errorf("%s volume %s on disk %s: %w", op, c.desc.ID, c.disk.ID(), err)
}
