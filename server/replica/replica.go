package replica

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/iosched"
)

// seat is the state of a replica that must survive reopening its disk: the fence and the read
// lease.
type seat struct {
	fence
	lease   lease
	sealing *semaphore.Weighted // of size 1: serializes seals, held across their I/O
	equal   atomic.Bool         // all replicas were in sync since the last seal: quarantined data can go
	handles uint64              // number of Replica values created; guarded by the store's mu
}

// Replica is a handle to a replica: one volume on one open instance of one disk. After that instance
// fails, reads return ErrUnavailable and other operations ErrIO, and the caller must get a new handle
// from the Store. It is safe for concurrent use.
//
// Only the most recently sealed handle to a replica accepts operations. An older one returns ErrStale
// if its generation differs from that of the last seal, and ErrUnavailable otherwise.
type Replica struct {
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
func (rep *Replica) Disk() block.DiskID { return rep.disk.ID() }

// Remote is false, and Err is nil, because no link lies between the replica and its user.
func (*Replica) Remote() bool { return false }
func (*Replica) Err() error   { return nil }

// Congested reports whether the disk is working off a backlog; see server/primary/LOAD.md.
func (rep *Replica) Congested() bool { return rep.slot.congested.Load() || rep.disk.Congested() }

// Standstill returns for how long the disk has completed no write although its probe waits.
func (rep *Replica) Standstill() time.Duration { return time.Duration(rep.slot.standstill.Load()) }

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
func (rep *Replica) Seal(ctx context.Context, by block.Seal) (_ block.Sealed, err error) {
	defer func() {
		if err != nil {
			err = rep.wrap("seal", err)
		}
	}()
	g := by.Generation
	if err := rep.seat.sealing.Acquire(ctx, 1); err != nil {
		return block.Sealed{}, fmt.Errorf("%w: an earlier seal has not finished: %w", block.ErrUnavailable, err)
	}
	defer rep.seat.sealing.Release(1)
	if err := rep.seat.shut(ctx, g, rep.number); err != nil {
		return block.Sealed{}, err
	}
	rep.seat.equal.Store(false)
	if err := rep.discardBeforeSeal(ctx, by); err != nil {
		return block.Sealed{}, err
	}
	img, err := rep.open(by.Size, by.Renew)
	if err == nil {
		err = img.Preload(ctx)
	}
	if err != nil {
		rep.noteRefusal(err)
		return block.Sealed{}, err
	}
	var unsettled []block.GroupIndex
	if g >= img.Generation() { // otherwise img.Seal rejects the generation below
		if unsettled, err = examine(img, by); err != nil {
			return block.Sealed{}, err
		}
		if err = rep.outwait(ctx, img.Generation(), by); err == nil && !by.Layouts {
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
	rep.store.cfg.Go(img.RemoveClones) // can be slow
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
	rep.describe(img)
	s := block.Sealed{
		Incarnation: rep.disk.Incarnation(), Generation: before,
		Unflushed: img.Unflushed(by.Allocated), Lost: img.Lost(by.Allocated), Unsettled: unsettled, Suspect: img.Suspect(),
		Layouts: by.Layouts, Stamp: img.Stamp(),
	}
	if err := rep.disk.Err(); err != nil {
		return block.Sealed{}, err
	}
	t := &ticket{generation: g, img: img}
	rep.ticket.Store(t)
	rep.seat.open(t)
	return s, nil
}

// examine records whether the image was rolled back, and returns the extent groups to settle.
func examine(img *image.Image, by block.Seal) ([]block.GroupIndex, error) {
	if err := img.RequireStamp(by.Stamp, by.Admitted); err != nil {
		return nil, err
	}
	moved := by.Moved
	// Since the rollback or the clone, any group may have migrated away.
	if img.Content() < by.Admitted || !img.Sealed() {
		moved = max(moved, img.Generation())
	}
	return compare(img, by.Allocated, moved)
}

// compare returns the extent groups to settle. It rejects a volume map that lacks groups which were
// written here and did not migrate away up to the given generation. Such a map comes from metadata
// restored from an old backup, and serving it would return zeros in place of data.
func compare(img *image.Image, allocated []block.GroupIndex, moved block.Generation) ([]block.GroupIndex, error) {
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
func (rep *Replica) describe(img *image.Image) {
	if d, ok := img.Description(); ok && d.Name == rep.desc.Name && maps.Equal(d.Policy, rep.desc.Policy) {
		return
	}
	if err := img.SetDescription(rep.desc); err != nil {
		rep.store.cfg.Log.Warn("cannot write volume.json", "volume_id", rep.desc.ID.String(), "disk_id", rep.disk.ID().String(), "err", err)
	}
}

// open opens or creates the image. If renew is set, it quarantines and replaces a corrupt one.
func (rep *Replica) open(size int64, renew bool) (*image.Image, error) {
	img, err := rep.disk.Image(rep.desc.ID)
	if renew && errors.Is(err, block.ErrCorrupt) {
		rep.store.cfg.Log.Warn("replacing an image that cannot be opened", "volume_id", rep.desc.ID.String(), "disk_id", rep.disk.ID().String(), "err", err)
		if err = rep.disk.Quarantine(rep.desc.ID, "it cannot be opened, and other replicas have its data: "+err.Error()); err == nil {
			img, err = rep.disk.Image(rep.desc.ID)
		}
		defer wake(rep.slot.damage) // its snapshots are damaged too
		defer wake(rep.slot.tidy)
	}
	if errors.Is(err, block.ErrNotFound) {
		img, err = rep.create(size)
	}
	return img, err
}

// enter admits an operation of generation g, if this handle was the last to be sealed. The fence is
// shared by all instances, so an old instance's handle may pass it: its image then fails with ErrIO.
func (rep *Replica) enter(g block.Generation) (*image.Image, error) {
	t := rep.ticket.Load()
	if err := rep.seat.enter(t, g); err != nil {
		return nil, rep.wrap("use", err)
	}
	return t.img, nil
}

// use runs an operation of generation g inside the fence. Reads and writes call enter themselves.
func (rep *Replica) use(g block.Generation, operation func(*image.Image) error) error {
	img, err := rep.enter(g)
	if err != nil {
		return err
	}
	defer rep.seat.exit()
	return operation(img)
}

// Allocate durably allocates the extent groups, zero-filled; see image.Image.Allocate.
func (rep *Replica) Allocate(_ context.Context, g block.Generation, groups []block.GroupIndex) error {
	return rep.use(g, func(img *image.Image) error { return rep.noteSpace(img.Allocate(g, groups)) })
}

// Arrive durably allocates zero-filled extent groups as the target of a migration. The disk does
// not own them until Settle; see image.Image.Arrive.
func (rep *Replica) Arrive(_ context.Context, g block.Generation, groups []block.GroupIndex) error {
	rep.store.notes.withdraw(key{rep.disk.ID(), rep.desc.ID}, rep.store.cfg.Geometry, groups)
	return rep.use(g, func(img *image.Image) error { return rep.noteSpace(img.Arrive(g, groups)) })
}

// Settle durably ends a migration by keeping or removing extent groups; see image.Image.Settle.
func (rep *Replica) Settle(_ context.Context, g block.Generation, here, gone []block.GroupIndex) error {
	return rep.use(g, func(img *image.Image) error { return rep.noteSpace(img.Settle(g, here, gone)) })
}

// StartClone starts a snapshot or clone of the extent groups' current contents on this disk; see
// image.Image.StartClone.
func (rep *Replica) StartClone(ctx context.Context, g block.Generation, clone block.Clone) error {
	img, err := rep.enter(g)
	if err != nil {
		return err
	}
	clone.Relatives = rep.relatives()
	err = rep.noteSpace(img.StartClone(clone))
	rep.seat.exit()
	if errors.Is(err, block.ErrNoSpace) { // the image that a revert replaces may be all that can make room
		if failed := rep.discardBeforeClone(ctx, clone.Volume); failed != nil {
			return fmt.Errorf("%w; discarding the replaced image failed: %v", err, failed)
		}
	}
	return err
}

// FinishClone returns when the clone is complete and durable; see image.Image.Finish. A seal
// aborts the clone instead of waiting for it.
func (rep *Replica) FinishClone(ctx context.Context, g block.Generation, volume block.VolumeID) error {
	img, err := rep.enter(g)
	if err != nil {
		return err
	}
	finish := img.Finish(volume) // inside the fence, so as not to finish a later primary's attempt
	rep.seat.exit()
	if err := rep.discardBeforeClone(ctx, volume); err != nil {
		return rep.wrap("clone", err)
	}
	return rep.noteSpace(finish(ctx))
}

// AbortClone aborts a clone unless it is complete. It does not block.
func (rep *Replica) AbortClone(g block.Generation, volume block.VolumeID) {
	img, err := rep.enter(g)
	if err != nil {
		return // a newer seal has ended it
	}
	defer rep.seat.exit()
	img.AbortClone(volume)
	rep.store.cfg.Go(func() {
		wake(rep.slot.damage) // the new image may have inherited bad blocks
		img.RemoveClones()
		wake(rep.slot.tidy)
	})
}

// Grow makes the image at least size bytes long, durably.
func (rep *Replica) Grow(_ context.Context, g block.Generation, size int64) error {
	return rep.use(g, func(img *image.Image) error {
		if img.Size() >= size {
			return nil
		}
		return img.Grow(size)
	})
}

// Status appends the allocation status of a range; see image.Image.Status.
func (rep *Replica) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	t := rep.ticket.Load()
	if t == nil {
		return dst, rep.wrap("status", fmt.Errorf("%w: this replica was never sealed", block.ErrUnavailable))
	}
	return t.img.Status(dst, off, length, limit)
}

// noteSpace records an out-of-space error, so that the store signals when space is available.
func (rep *Replica) noteSpace(err error) error {
	if err != nil && errors.Is(err, block.ErrNoSpace) {
		rep.slot.starved.Store(true)
	}
	return err
}

func (rep *Replica) wrap(op string, err error) error {
	return fmt.Errorf("%s volume %s on disk %s: %w", op, rep.desc.ID, rep.disk.ID(), err)
}

// redescribe rewrites volume.json of a disk's open replicas if their policy has changed. A closed
// replica is updated at its next seal.
func (s *Store) redescribe(d *image.Disk) {
	if s.cfg.Describe == nil {
		return
	}
	for _, id := range d.Images() {
		st := s.findSeat(d, id)
		if st == nil {
			continue
		}
		t := st.admits.Load()
		if t == nil || st.enter(t, t.generation) != nil {
			continue
		}
		old, _ := t.img.Description()
		// This server's metadata may be older than the primary's at the seal.
		if next, ok := s.cfg.Describe(id); ok && next.Version > old.Version && !maps.Equal(next.Policy, old.Policy) {
			if err := t.img.SetDescription(next); err != nil {
				s.cfg.Log.Debug("cannot write volume.json; will retry", "volume_id", id.String(), "disk_id", d.ID().String(), "err", err)
			}
		}
		st.exit()
	}
}

// SuggestLineage supplies the lineage that a remote primary knows, for the same reason as
// SuggestRelatives. Call it before Seal.
func (rep *Replica) SuggestLineage(l block.Lineage) { rep.lineage = l }

// create creates an empty image: a logged one for a snapshot.
func (rep *Replica) create(size int64) (*image.Image, error) {
	desc := rep.desc
	desc.Size = size
	for _, l := range []block.Lineage{rep.store.cfg.Lineage(desc.ID), rep.lineage} {
		if !l.Source.IsZero() {
			return rep.disk.CreateSnapshotImage(desc, l.Source, l.Older)
		}
	}
	return rep.disk.CreateImage(desc)
}
