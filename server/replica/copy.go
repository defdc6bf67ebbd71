package replica

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image"
)

// seat is a volume's place on a disk over all open instances of the disk: what
// must survive an instance is its fence, and what it promised.
type seat struct {
	fence
	promise promise
	sealing chan struct{} // has one place: one seal at a time, held across its I/O
	equal   atomic.Bool   // since the last seal no member was out and all had the same: nobody needs what was put aside
	copies  uint64        // made so far; under the store's mu
}

// Copy is one volume on one open instance of one disk. Once the instance has
// ended every operation fails with ErrIO, a read with ErrUnavailable; the Store
// then hands out another Copy. Safe for concurrent use.
//
// Of all Copies of a volume on a disk only the one that was sealed last can do
// anything. An operation through an older one is refused: with ErrStale if its
// generation is not that of the last seal, else with ErrUnavailable.
type Copy struct {
	store  *Store
	seat   *seat
	slot   *slot
	disk   *image.Disk
	desc   image.Description
	number uint64                 // of the seat's copies: a primary has the next one made when it has given up the one before
	ticket atomic.Pointer[ticket] // of its last Seal; nil: never sealed
}

// Disk is the disk the copy lies on.
func (c *Copy) Disk() block.DiskID { return c.disk.ID() }

// Congested reports whether the disk is working off a backlog; see image.Disk.Congested.
func (c *Copy) Congested() bool { return c.disk.Congested() }

// Seal raises the copy to a generation, durably, once everything admitted
// before has finished and no promise to another primary is left, and makes the
// image if the disk has none. Sealed.Generation below by.Admitted says that the disk was put back from the past,
// at every seal until Restore has made the marks tell what it lacks.
//
// What this Copy was asked for before and is still on its way may find the old
// or the new seal: whoever cannot tell that nothing is seals another Copy.
//
// ErrStale: the disk has seen a higher generation. ErrPrecondition: something was written
// here outside the committed runs that no move explains. ErrUnavailable: older operations did not
// finish, or a promise was not over, before ctx ended, and the copy stays closed; or the
// primary has sealed a newer Copy meanwhile, which goes on. ErrIO: the instance has ended.
func (c *Copy) Seal(ctx context.Context, by block.Seal) (block.Sealed, error) {
	g := by.Generation
	select {
	case c.seat.sealing <- struct{}{}:
	case <-ctx.Done():
		return block.Sealed{}, c.wrap("seal", fmt.Errorf("%w: an earlier seal has not finished: %w", block.ErrUnavailable, ctx.Err()))
	}
	defer func() { <-c.seat.sealing }()
	if err := c.seat.shut(ctx, g, c.number); err != nil {
		return block.Sealed{}, c.wrap("seal", err)
	}
	c.seat.equal.Store(false)
	img, err := c.open(by.Size, by.Renew)
	if err != nil {
		return block.Sealed{}, c.wrap("seal", err)
	}
	before := img.Content()
	var unsettled []block.RunIndex
	if g >= img.Generation() { // else it is refused below, and nothing else matters
		moved := by.Moved
		if before < by.Admitted || !img.Sealed() { // since then, or since the cut, anything may have been moved away, and forgotten
			moved = max(moved, before)
		}
		if unsettled, err = compare(img, by.Born, moved); err != nil {
			return block.Sealed{}, c.wrap("seal", err)
		}
		if err := c.outwait(ctx, img.Generation(), by); err != nil {
			return block.Sealed{}, c.wrap("seal", err)
		}
	}
	if err := img.Seal(g, by.Admitted); err != nil {
		return block.Sealed{}, c.wrap("seal", err)
	}
	go img.RemoveCuts() // it may take long
	if img.Size() < by.Size {
		if err := img.Grow(by.Size); err != nil {
			return block.Sealed{}, c.wrap("seal", err)
		}
	}
	c.describe(img)
	s := block.Sealed{
		Incarnation: c.disk.Incarnation(), Generation: before,
		Unflushed: img.Unflushed(by.Born), Lost: img.Lost(by.Born), Unsettled: unsettled,
	}
	if err := c.disk.Err(); err != nil {
		return block.Sealed{}, c.wrap("seal", err)
	}
	t := &ticket{generation: g, img: img}
	c.ticket.Store(t)
	c.seat.open(t)
	return s, nil
}

// compare refuses a map of the volume that lacks runs which were written here, and
// were not moved away up to a generation: it comes from a metadata service that was
// restored from before, and serving by it would show zeros in place of data (H70).
// Else it lists the runs that are to be settled.
func compare(img *image.Image, born []block.RunIndex, moved block.Generation) ([]block.RunIndex, error) {
	unsettled, strangers, err := img.Unsettled(born, moved)
	if err != nil || len(strangers) == 0 {
		return unsettled, err
	}
	return nil, fmt.Errorf("%w: %d written extents on this disk (first: %d) are unknown to the metadata service, which must"+
		" have been restored from an older backup; restore a newer one",
		block.ErrPrecondition, len(strangers), strangers[0])
}

// describe brings volume.json up to date, if it is damaged or says something
// else. Only readers without the metadata service need it: a full disk is no
// reason to serve nothing. An I/O error ends the instance, as everywhere.
func (c *Copy) describe(img *image.Image) {
	if d, ok := img.Description(); ok && d.Name == c.desc.Name && maps.Equal(d.Policy, c.desc.Policy) {
		return
	}
	if err := img.SetDescription(c.desc); err != nil {
		c.store.cfg.Log.Warn("cannot write volume.json", "volume_id", c.desc.ID.String(), "disk_id", c.disk.ID().String(), "err", err)
	}
}

// open finds or makes the image. One that is damaged as a whole is in the way of another, if renew allows that.
func (c *Copy) open(size int64, renew bool) (*image.Image, error) {
	img, err := c.disk.Image(c.desc.ID)
	if renew && errors.Is(err, block.ErrCorrupt) {
		if err = c.disk.Quarantine(c.desc.ID, "others have its data, and it cannot be opened: "+err.Error()); err == nil {
			img, err = c.disk.Image(c.desc.ID)
		}
	}
	if errors.Is(err, block.ErrNotFound) {
		desc := c.desc
		desc.Size = size
		img, err = c.disk.CreateImage(desc)
	}
	return img, err
}

// enter admits an operation of generation g, if this Copy was the last to be sealed. The fence is
// shared by all instances, so an old instance's Copy may get in: its image then fails with ErrIO.
func (c *Copy) enter(g block.Generation) (*image.Image, error) {
	t := c.ticket.Load()
	if err := c.seat.enter(t, g); err != nil {
		return nil, c.wrap("use", err)
	}
	return t.img, nil
}

// Birth makes the runs present and zero, durably; see image.Image.Birth.
func (c *Copy) Birth(_ context.Context, g block.Generation, runs []block.RunIndex) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	defer c.seat.exit()
	return c.noteSpace(img.Birth(g, runs))
}

// Arrive makes runs that are moved here present and zero, durably, and not yet this disk's; see image.Image.Arrive.
func (c *Copy) Arrive(_ context.Context, g block.Generation, runs []block.RunIndex) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	defer c.seat.exit()
	return c.noteSpace(img.Arrive(g, runs))
}

// Settle says, durably, which runs are this disk's, and removes others; see image.Image.Settle.
func (c *Copy) Settle(_ context.Context, g block.Generation, here, gone []block.RunIndex) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	defer c.seat.exit()
	return c.noteSpace(img.Settle(g, here, gone))
}

// Cut begins another volume on this disk, which has what the runs of cut hold now; see image.Image.Cut.
func (c *Copy) Cut(_ context.Context, g block.Generation, cut block.Cut) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	defer c.seat.exit()
	return c.noteSpace(img.Cut(cut))
}

// FinishCut returns when the new volume is whole and durable; see image.Image.FinishCut. No seal waits for it: that ends the cut.
func (c *Copy) FinishCut(ctx context.Context, g block.Generation, volume block.VolumeID) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	finish := img.Finish(volume) // inside the fence: a later attempt is none of this primary's
	c.seat.exit()
	return c.noteSpace(finish(ctx))
}

// EndCut gives up what Cut began, if it is not whole. It does not wait.
func (c *Copy) EndCut(g block.Generation, volume block.VolumeID) {
	img, err := c.enter(g)
	if err != nil {
		return // a newer seal has ended it
	}
	defer c.seat.exit()
	img.EndCut(volume)
	go img.RemoveCuts()
}

// Grow makes the image at least size bytes long, durably.
func (c *Copy) Grow(_ context.Context, g block.Generation, size int64) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	defer c.seat.exit()
	if img.Size() >= size {
		return nil
	}
	return img.Grow(size)
}

// Reserve takes space credit for io; see image.Image.Reserve.
func (c *Copy) Reserve(io *block.IO) error {
	img, err := c.enter(io.Generation)
	if err != nil {
		return err
	}
	defer c.seat.exit()
	return c.noteSpace(img.Reserve(io))
}

// Release gives back the credit of an io that will not be written. It comes after a Reserve that succeeded, so the image is there.
func (c *Copy) Release(io *block.IO) { c.ticket.Load().img.Release(io) }

// TryWrite is Write if that does not block. done false and no error: nothing
// happened and the credit is still held. With an error it is given back.
func (c *Copy) TryWrite(io *block.IO) (done bool, err error) {
	img, err := c.enter(io.Generation)
	if err != nil {
		c.Release(io)
		return true, err
	}
	done, err = img.TryWrite(io)
	c.seat.exit()
	return done, err
}

// WriteCached is Write if that waits for nothing but the page cache; done false
// and no error: nothing happened and the credit is still held.
func (c *Copy) WriteCached(io *block.IO) (done bool, err error) {
	img, err := c.enter(io.Generation)
	if err != nil {
		c.Release(io)
		return true, err
	}
	done, err = img.WriteCached(io)
	c.seat.exit()
	return done, c.noteSpace(err)
}

// Write carries io out and gives its credit back in any case; see image.Image.Write.
func (c *Copy) Write(io *block.IO) error {
	img, err := c.enter(io.Generation)
	if err != nil {
		c.Release(io)
		return err
	}
	err = img.Write(io)
	c.seat.exit()
	return c.noteSpace(err)
}

// Submit begins what was posted: see image.Image.
func (c *Copy) Submit(wait bool) { c.ticket.Load().img.Submit(wait) }

// TryPost has the next Submit begin what Read or Write would do, if the disk can do it while no
// goroutine waits. False: nothing happened, and a write's credit is still held. Else c is
// completed and settled, once, from another goroutine or in Submit.
func (c *Copy) TryPost(io *block.IO, done block.Completion) bool {
	img, err := c.enter(io.Generation)
	if err != nil {
		return false // Read and Write tell
	}
	p := postings.Get().(*posted)
	p.copy, p.read, p.done = c, io.Op == block.OpRead, done
	if img.Post(io, p) {
		return true
	}
	p.free()
	c.seat.exit()
	return false
}

// posted is an operation that was entered and is under way while nobody waits.
type posted struct {
	copy *Copy
	read bool
	done block.Completion
}

var postings = sync.Pool{New: func() any { return new(posted) }}

// Complete implements block.Completion.
func (p *posted) Complete(err error) {
	if p.copy.seat.exit(); p.read {
		err = p.copy.rangeError(err)
	} else {
		err = p.copy.noteSpace(err)
	}
	p.done.Complete(err)
}

// Settle implements block.Completion.
func (p *posted) Settle() {
	p.done.Settle()
	p.free()
}

func (p *posted) free() {
	*p = posted{}
	postings.Put(p)
}

// TryRead is Read if that does not block; done false: p is undefined.
func (c *Copy) TryRead(g block.Generation, p []byte, off int64) (done bool, err error) {
	img, err := c.enter(g)
	if err != nil {
		return false, err
	}
	done, err = img.TryReadAt(p, off)
	c.seat.exit()
	return done, c.rangeError(err)
}

// Read fills p from off. ErrIO and ErrCorrupt concern this range only;
// ErrUnavailable: the instance has ended.
func (c *Copy) Read(g block.Generation, p []byte, off int64) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	err = img.ReadAt(p, off)
	c.seat.exit()
	return c.rangeError(err)
}

// rangeError tells a reader apart what lies in its range from what became of
// the disk: with the instance gone, nothing was learnt about the range.
func (c *Copy) rangeError(err error) error {
	if err == nil || c.disk.Err() == nil {
		return err
	}
	return c.wrap("read", fmt.Errorf("%w: %v", block.ErrUnavailable, err))
}

// Status appends what is allocated in a range; see image.Image.Status.
func (c *Copy) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	t := c.ticket.Load()
	if t == nil {
		return dst, c.wrap("status", fmt.Errorf("%w: this replica was never sealed", block.ErrUnavailable))
	}
	return t.img.Status(dst, off, length, limit)
}

// Sync makes every write completed before the call durable.
func (c *Copy) Sync(_ context.Context, g block.Generation) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	defer c.seat.exit()
	return img.Sync()
}

// noteSpace remembers that somebody was refused for space, so that the store
// tells when there is room again.
func (c *Copy) noteSpace(err error) error {
	if err != nil && errors.Is(err, block.ErrNoSpace) {
		c.slot.starved.Store(true)
	}
	return err
}

func (c *Copy) wrap(op string, err error) error {
	return fmt.Errorf("%s volume %s on disk %s: %w", op, c.desc.ID, c.disk.ID(), err)
}
