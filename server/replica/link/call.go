package link

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// waiter is the Completion of a synchronous call.
type waiter struct {
	done chan struct{} // capacity 1
	err  error
	data []byte
}

func (w *waiter) Complete(err error) {
	w.err = err
	w.done <- struct{}{}
}

func (w *waiter) Settle() {}

func (d *Dialer) waiter() *waiter {
	if w, ok := d.waiters.Get().(*waiter); ok {
		return w
	}
	return &waiter{done: make(chan struct{}, 1)}
}

// outcome returns w's result and puts w back in the pool.
func (d *Dialer) outcome(w *waiter) ([]byte, error) {
	data, err := w.data, w.err
	w.data, w.err = nil, nil
	d.waiters.Put(w)
	return data, err
}

// do sends a request and returns the reply's payload. If ctx ends first it returns ErrUnavailable,
// but the request may still be executed.
func (c *Client) do(ctx context.Context, r request, data []byte) ([]byte, error) {
	w := c.dialer.waiter()
	c.enqueueIn(nil, r.checkWith(data), submission{r, data, w})
	select {
	case <-w.done:
		return c.dialer.outcome(w)
	case <-ctx.Done(): // a late reply goes to w, which is abandoned
		return nil, fmt.Errorf("%w: volume %s on disk %s: %w", block.ErrUnavailable, c.hello.Volume, c.hello.Disk, ctx.Err())
	}
}

// run is do for a request whose reply has no payload.
func (c *Client) run(ctx context.Context, r request, data []byte) error {
	_, err := c.do(ctx, r, data)
	return err
}

// closeIfLate returns a request's error. If ctx has ended, it first closes the connection, because
// the request may still be executed.
func (c *Client) closeIfLate(ctx context.Context, err error) error {
	if err != nil && ctx.Err() != nil {
		c.fail(ctx.Err())
	}
	return err
}

// needs returns ErrUnsupported if the server's protocol is older than a version.
func (c *Client) needs(version uint16, purpose string) error {
	if c.version < version {
		return fmt.Errorf("%w: the server of disk %s is too old %s: upgrade it", block.ErrUnsupported, c.hello.Disk, purpose)
	}
	return nil
}

// Disk returns the disk that holds the replica.
func (c *Client) Disk() block.DiskID { return c.hello.Disk }

// Seal seals the replica, and may be called once per Client. If ctx ends first the connection is
// closed, because the replica's generation is then unknown.
func (c *Client) Seal(ctx context.Context, by block.Seal) (block.Sealed, error) {
	r := request{op: opSeal, generation: by.Generation, number: uint64(by.Admitted), length: by.Size}
	if c.version >= moveVersion {
		r.offset = int64(by.Moved)
	}
	if err := c.knowsChecksums(); by.Checksums && err != nil {
		return block.Sealed{}, err
	}
	r.flags = uint8(bit(by.Renew, flagRenew) | bit(by.Heir, flagHeir) | bit(by.Checksums, flagChecksums))
	r.flags |= uint8(bit(by.Layouts && c.version >= layoutVersion, flagLayouts))
	payload := appendStamp(putRuns(by.Born), by.Stamp, c.version)
	r.payload = len(payload)
	answer, err := c.do(ctx, r, payload)
	if err != nil {
		return block.Sealed{}, c.closeIfLate(ctx, err)
	}
	s, err := decodeStampedSealed(answer, c.version)
	if err != nil {
		c.fail(err)
	}
	return s, err
}

// Promise requests a read lease: for block.PromiseTime from the request's arrival, the replica
// answers no seal of a generation above g. ErrUnsupported: the server is too old for leases.
func (c *Client) Promise(ctx context.Context, g block.Generation) error {
	if err := c.needs(promiseVersion, "for read leases"); err != nil {
		return err
	}
	return c.run(ctx, request{op: opPromise, generation: g}, nil)
}

// EndPromise releases the read lease of generation g, ahead of any later request. It does not
// block.
func (c *Client) EndPromise(g block.Generation) {
	if c.version >= promiseVersion {
		c.post(request{op: opEndPromise, generation: g}, nil, &waiter{done: make(chan struct{}, 1)})
	}
}

// Birth durably allocates the extent groups, zero-filled.
func (c *Client) Birth(ctx context.Context, g block.Generation, runs []block.RunIndex) error {
	return c.run(ctx, request{op: opBirth, generation: g, payload: 4 * len(runs)}, putRuns(runs))
}

// Restore durably allocates the groups' missing extents, zero-filled and marked behind.
func (c *Client) Restore(ctx context.Context, g block.Generation, runs []block.RunIndex) error {
	return c.run(ctx, request{op: opRestore, generation: g, payload: 4 * len(runs)}, putRuns(runs))
}

// Arrive durably allocates zero-filled extent groups as migration targets, which the disk does not
// own yet. ErrUnsupported: the server is too old for migration. If ctx ends first the connection is
// closed, because a late Arrive would discard later writes.
func (c *Client) Arrive(ctx context.Context, g block.Generation, runs []block.RunIndex) error {
	return c.move(ctx, request{op: opArrive, generation: g}, runs)
}

// Settle durably keeps the extent groups in here and removes those in gone. It handles older
// servers and cancellation like Arrive.
func (c *Client) Settle(ctx context.Context, g block.Generation, here, gone []block.RunIndex) error {
	return c.move(ctx, request{op: opSettle, generation: g, number: uint64(len(here))}, slices.Concat(here, gone))
}

func (c *Client) move(ctx context.Context, r request, runs []block.RunIndex) error {
	if err := c.needs(moveVersion, "to migrate extent groups"); err != nil {
		return err
	}
	r.payload = 4 * len(runs)
	return c.closeIfLate(ctx, c.run(ctx, r, putRuns(runs)))
}

// Cut starts a snapshot or clone of the current contents of cut.Runs. ErrUnsupported: the server is
// too old for clones. If ctx ends first the connection is closed, because a late Cut would capture
// the wrong point in time.
func (c *Client) Cut(ctx context.Context, g block.Generation, cut block.Cut) error {
	if err := c.supportsClones(); err != nil {
		return err
	}
	if len(cut.Name) > maxName {
		return fmt.Errorf("%w: a name of %d bytes", block.ErrTooLarge, len(cut.Name))
	}
	payload, flags := putClone(cut), uint8(0)
	if c.version >= layoutVersion {
		payload, flags = putCloneDescription(payload, cut.Description), flagDescribed|uint8(bit(cut.Snapshot, flagSnapshot))
	}
	flags |= uint8(bit(cut.Identical, flagIdentical))
	return c.closeIfLate(ctx, c.run(ctx, request{
		op: opCut, flags: flags, generation: g, number: uint64(cut.Generation), offset: int64(len(cut.Name)), length: cut.Size, payload: len(payload),
	}, payload))
}

// FinishCut returns when the new volume is complete and durable, which may take minutes.
func (c *Client) FinishCut(ctx context.Context, g block.Generation, volume block.VolumeID) error {
	if err := c.supportsClones(); err != nil {
		return err
	}
	return c.run(ctx, request{op: opFinishCut, generation: g, payload: volumeSize}, volume.UUID[:])
}

// EndCut aborts the clone that Cut started. It does not block.
func (c *Client) EndCut(g block.Generation, volume block.VolumeID) {
	if c.supportsClones() == nil {
		c.post(request{op: opEndCut, generation: g, payload: volumeSize}, volume.UUID[:], &waiter{done: make(chan struct{}, 1)})
	}
}

func (c *Client) supportsClones() error { return c.needs(cloneVersion, "for snapshots and clones") }

// Grow makes the image at least size bytes long, durably.
func (c *Client) Grow(ctx context.Context, g block.Generation, size int64) error {
	return c.run(ctx, request{op: opGrow, generation: g, length: size}, nil)
}

// Sync makes every write that was completed before the call durable.
func (c *Client) Sync(ctx context.Context, g block.Generation) error {
	return c.run(ctx, request{op: opSync, generation: g}, nil)
}

// ClearMarks clears the dirty bits that a completed Sync made redundant, up to a sequence number.
// It clears the behind bits only if equal is set.
func (c *Client) ClearMarks(ctx context.Context, g block.Generation, upto block.Sequence, equal bool) error {
	return c.run(ctx, request{op: opClearMarks, flags: uint8(bit(equal, flagEqual)), generation: g, number: uint64(upto)}, nil)
}

// Marks returns the extents with regions marked behind, in order. ErrTooLarge: there are 2.8
// million or more.
func (c *Client) Marks(ctx context.Context, g block.Generation) ([]block.ExtentMarks, error) {
	answer, err := c.do(ctx, request{op: opMarks, generation: g}, nil)
	if err != nil {
		return nil, err
	}
	return decodeMarks(answer)
}

// Digest fills sums with the XXH64 of each DigestBlock of [off, off+length), at most 1 GiB; the
// last may be short.
func (c *Client) Digest(ctx context.Context, g block.Generation, seed uint64, off, length int64, sums []uint64) error {
	if n := digests(length); n != len(sums) {
		return fmt.Errorf("%w: the buffer holds %d of %d checksums", block.ErrInvalid, len(sums), n)
	}
	answer, err := c.do(ctx, request{op: opDigest, generation: g, number: seed, offset: off, length: length}, nil)
	if err != nil {
		return err
	}
	return decodeSums(answer, sums)
}

// statusTime is the timeout of Status. Its result is advisory: after an error, the caller can treat
// the range as data.
const statusTime = 2 * time.Second

// Status appends the allocation status of [off, off+length) to dst: at most limit more descriptors,
// covering at least its beginning.
func (c *Client) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	r := request{op: opStatus, offset: off, length: length, number: uint64(min(max(limit, 0), maxStatus))}
	ctx, cancel := context.WithTimeout(context.Background(), statusTime)
	defer cancel()
	answer, err := c.do(ctx, r, nil)
	if err != nil {
		return dst, err
	}
	return decodeStatus(answer, dst)
}

// Reserve always succeeds. The server reserves space just before it writes, and the write itself
// reports ErrNoSpace.
func (c *Client) Reserve(*block.IO) error { return nil }

// Release does nothing; see Reserve.
func (c *Client) Release(*block.IO) {}

// TryWrite does nothing: every write has to wait for the network.
func (c *Client) TryWrite(*block.IO) (done bool, err error) { return false, nil }

// TryPost always returns false; use Post.
func (c *Client) TryPost(*block.IO, block.Completion) bool { return false }

// WriteCached does nothing, like TryWrite.
func (c *Client) WriteCached(*block.IO) (done bool, err error) { return false, nil }

// Write executes io and waits for it; see Post. ErrNoSpace: every 4 KiB block of the range is
// wholly old or wholly new.
func (c *Client) Write(io *block.IO) error {
	w := c.dialer.waiter()
	c.Post(io, w)
	<-w.done
	_, err := c.dialer.outcome(w)
	return err
}

// TryRead does nothing, like TryWrite.
func (c *Client) TryRead(block.Generation, []byte, int64) (done bool, err error) { return false, nil }

// Read fills p from off. The range must lie in committed extent groups.
func (c *Client) Read(g block.Generation, p []byte, off int64) error {
	_, err := c.do(context.Background(), request{op: opRead, generation: g, offset: off, length: int64(len(p))}, p)
	return err
}
