package replica

import (
	"context"
	"fmt"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/latency"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/replica/member"
)

var _ member.Local = (*Copy)(nil)

// Start starts a read, a mutation or a sync. The disk's scheduler executes it with the other methods
// of this file. It never waits.
func (c *Copy) Start(r iosched.Request, in *iosched.Batch) { c.queue.Start(r, in) }

// Reserve takes space credit for io; see image.Image.Reserve.
func (c *Copy) Reserve(io *block.IO) error {
	img, err := c.enter(io.Generation)
	if err != nil {
		return err
	}
	defer c.seat.exit()
	c.slot.neighbours.use(c.seat)
	return c.noteSpace(img.Reserve(io))
}

// TryReserve is a Reserve that never waits for the disk. If it returns false, it had no effect.
func (c *Copy) TryReserve(io *block.IO) bool {
	img, err := c.enter(io.Generation)
	if err != nil {
		return false // Reserve will report the error
	}
	defer c.seat.exit()
	c.slot.neighbours.use(c.seat)
	return img.TryReserve(io)
}

// Release releases the credit of an io that will not be written. It must follow a successful
// Reserve, which guarantees that the image exists.
func (c *Copy) Release(io *block.IO) { c.ticket.Load().img.Release(io) }

// TryWrite is a non-blocking Write. If done is false and there is no error, it had no effect and
// the credit is still held. An error releases the credit.
func (c *Copy) TryWrite(io *block.IO) (done bool, err error) {
	img, err := c.enter(io.Generation)
	if err != nil {
		c.Release(io)
		return true, err
	}
	began := c.slot.timing.beginWrite(io)
	done, err = img.TryWrite(io)
	c.slot.timing.endWrite(began, done && err == nil)
	c.seat.exit()
	return done, err
}

// WriteCached executes a Write that waits only for the page cache. If done is false and there is no
// error, it had no effect and the credit is still held.
func (c *Copy) WriteCached(io *block.IO) (done bool, err error) {
	img, err := c.enter(io.Generation)
	if err != nil {
		c.Release(io)
		return true, err
	}
	began := c.slot.timing.beginWrite(io)
	done, err = img.WriteCached(io)
	c.slot.timing.endWrite(began, done && err == nil)
	c.seat.exit()
	return done, c.noteSpace(err)
}

// Write executes io and always releases its credit; see image.Image.Write.
func (c *Copy) Write(io *block.IO) error {
	img, err := c.enter(io.Generation)
	if err != nil {
		c.Release(io)
		return err
	}
	began := c.slot.timing.beginWrite(io)
	err = img.Write(io)
	c.slot.timing.endWrite(began, err == nil)
	c.seat.exit()
	return c.noteSpace(err)
}

// Submit starts the operations that TryPost queued; see image.Image.
func (c *Copy) Submit(wait bool) { c.ticket.Load().img.Submit(wait) }

// TryPost queues a read or write for the next Submit, if the disk can execute it asynchronously. If
// it returns false it had no effect, and a write's credit is still held. Otherwise done is
// completed and settled once, from another goroutine or in Submit.
func (c *Copy) TryPost(io *block.IO, done block.Completion) bool { return c.post(io, done, false) }

// TryCommit is TryPost for a write that a sync is going to follow; see image.Image.PostCommit.
func (c *Copy) TryCommit(io *block.IO, done block.Completion) bool { return c.post(io, done, true) }

func (c *Copy) post(io *block.IO, done block.Completion, commit bool) bool {
	img, err := c.enter(io.Generation)
	if err != nil {
		return false // Read or Write will report the error
	}
	c.slot.neighbours.use(c.seat)
	p := postings.Get().(*posted)
	p.copy, p.read, p.done = c, io.Op == block.OpRead, done
	post := (*image.Image).Post
	if commit {
		p.commitTo, p.began, post = img, c.slot.timing.flush.Begin(latency.Now()), (*image.Image).PostCommit
	} else {
		p.began = c.slot.timing.beginWrite(io)
	}
	if post(img, io, p) {
		return true
	}
	p.endTiming(false)
	p.free()
	c.seat.exit()
	return false
}

// posted is an asynchronous operation that has passed the fence.
type posted struct {
	copy     *Copy
	read     bool
	commitTo *image.Image // set in a commit, which is timed as a sync
	done     block.Completion
	began    latency.Instant // 0: it is not timed
}

var postings = sync.Pool{New: func() any { return new(posted) }}

// Complete implements block.Completion.
func (p *posted) Complete(err error) {
	if p.copy.seat.exit(); p.read {
		err = p.copy.rangeError(err)
	} else {
		p.endTiming(err == nil)
		err = p.copy.noteSpace(err)
	}
	p.done.Complete(err)
}

func (p *posted) endTiming(succeeded bool) {
	if timing := &p.copy.slot.timing; p.commitTo != nil {
		// A commit that has not synced the image leaves the figure to the sync that follows.
		timing.flush.End(p.began, latency.Now(), succeeded && p.commitTo.TrySync())
	} else {
		timing.endWrite(p.began, succeeded)
	}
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

// TryRead is a non-blocking Read. If done is false, p is undefined.
func (c *Copy) TryRead(g block.Generation, p []byte, off int64) (done bool, err error) {
	img, err := c.enter(g)
	if err != nil {
		return false, err
	}
	c.slot.neighbours.use(c.seat)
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
	c.slot.neighbours.use(c.seat)
	err = img.ReadAt(p, off)
	c.seat.exit()
	return c.rangeError(err)
}

// rangeError separates an error in the range from a failure of the whole disk, which says nothing
// about the range.
func (c *Copy) rangeError(err error) error {
	if err == nil || c.disk.Err() == nil {
		return err
	}
	return c.wrap("read", fmt.Errorf("%w: %v", block.ErrUnavailable, err))
}

// Sync makes every write completed before the call durable.
func (c *Copy) Sync(_ context.Context, g block.Generation) error {
	img, err := c.enter(g)
	if err != nil {
		return err
	}
	defer c.seat.exit()
	began := c.slot.timing.flush.Begin(latency.Now())
	err = img.Sync()
	c.slot.timing.flush.End(began, latency.Now(), err == nil)
	return c.noteSpace(err)
}

// TrySync reports whether Sync would succeed with nothing to do. It never waits.
func (c *Copy) TrySync(g block.Generation) bool {
	img, err := c.enter(g)
	if err != nil {
		return false // Sync will report the error
	}
	defer c.seat.exit()
	return img.TrySync()
}
