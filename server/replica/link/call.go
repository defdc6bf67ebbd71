package link

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/round"
	"github.com/gabion-storage/gabion/server/iosched"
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

// do sends a request and returns the reply's payload. If ctx ends first it returns ErrUnavailable,
// but the request may still be executed.
func (c *Client) do(ctx context.Context, r request, data []byte) ([]byte, error) {
	w := c.dialer.waiter()
	c.enqueueIn(nil, r.checkWith(data), submission{r, data, w})
	select {
	case <-w.done:
		answer, err := w.data, w.err
		w.data, w.err = nil, nil
		c.dialer.waiters.Put(w)
		return answer, err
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

// Seal seals the replica, and may be called once per Client. If ctx ends first the connection is
// closed, because the replica's generation is then unknown.
func (c *Client) Seal(ctx context.Context, by block.Seal) (block.Sealed, error) {
	payload := le.AppendUint64(encode(by.Allocated), uint64(by.Stamp))
	flags := bit(by.Renew, flagRenew) | bit(by.Heir, flagHeir) | bit(by.Checksums, flagChecksums) | bit(by.Layouts, flagLayouts)
	answer, err := c.do(ctx, request{
		op: opSeal, flags: uint8(flags), generation: by.Generation, number: uint64(by.Admitted),
		offset: int64(by.Moved), length: by.Size, payload: len(payload),
	}, payload)
	if err != nil {
		return block.Sealed{}, c.closeIfLate(ctx, err)
	}
	s, err := decodeSealed(answer)
	if err != nil {
		c.fail(err)
	}
	return s, err
}

// GrantLease requests a read lease: for block.LeaseTime from the request's arrival, the replica
// answers no seal of a generation above g.
func (c *Client) GrantLease(ctx context.Context, g block.Generation) error {
	return c.run(ctx, request{op: opGrantLease, generation: g}, nil)
}

// EndLease releases the read lease of generation g, ahead of any later request. It does not
// block.
func (c *Client) EndLease(g block.Generation) {
	c.post(request{op: opEndLease, generation: g}, nil, c.dialer.waiter())
}

// Allocate durably allocates the extent groups, zero-filled.
func (c *Client) Allocate(ctx context.Context, g block.Generation, groups []block.GroupIndex) error {
	return c.run(ctx, request{op: opAllocate, generation: g, payload: 4 * len(groups)}, encode(groups))
}

// Restore durably allocates the groups' missing extents, zero-filled and marked behind.
func (c *Client) Restore(ctx context.Context, g block.Generation, groups []block.GroupIndex) error {
	return c.run(ctx, request{op: opRestore, generation: g, payload: 4 * len(groups)}, encode(groups))
}

// Arrive durably allocates zero-filled extent groups as migration targets, which the disk does not
// own yet. If ctx ends first the connection is closed, because a late Arrive would discard later
// writes.
func (c *Client) Arrive(ctx context.Context, g block.Generation, groups []block.GroupIndex) error {
	return c.move(ctx, request{op: opArrive, generation: g}, groups)
}

// Settle durably keeps the extent groups in here and removes those in gone. It handles cancellation
// like Arrive.
func (c *Client) Settle(ctx context.Context, g block.Generation, here, gone []block.GroupIndex) error {
	return c.move(ctx, request{op: opSettle, generation: g, number: uint64(len(here))}, slices.Concat(here, gone))
}

func (c *Client) move(ctx context.Context, r request, groups []block.GroupIndex) error {
	r.payload = 4 * len(groups)
	return c.closeIfLate(ctx, c.run(ctx, r, encode(groups)))
}

// StartClone starts a snapshot or clone of the current contents of clone.ExtentGroups. If ctx ends
// first, the connection is closed, because a late StartClone would capture the wrong point in time.
func (c *Client) StartClone(ctx context.Context, g block.Generation, clone block.Clone) error {
	if len(clone.Name) > maxName {
		return fmt.Errorf("%w: a name of %d bytes", block.ErrTooLarge, len(clone.Name))
	}
	payload := putClone(clone)
	flags := uint8(flagDescribed | bit(clone.Snapshot, flagSnapshot) | bit(clone.Identical, flagIdentical) | bit(len(clone.Baselines) > 0, flagBaselines))
	return c.closeIfLate(ctx, c.run(ctx, request{
		op: opStartClone, flags: flags, generation: g, number: uint64(clone.Generation), offset: int64(len(clone.Name)), length: clone.Size, payload: len(payload),
	}, payload))
}

// FinishClone returns when the new volume is complete and durable, which may take minutes.
func (c *Client) FinishClone(ctx context.Context, g block.Generation, volume block.VolumeID) error {
	return c.run(ctx, request{op: opFinishClone, generation: g, payload: volumeSize}, volume.UUID[:])
}

// AbortClone aborts the clone that StartClone started. It does not block.
func (c *Client) AbortClone(g block.Generation, volume block.VolumeID) {
	c.post(request{op: opAbortClone, generation: g, payload: volumeSize}, volume.UUID[:], c.dialer.waiter())
}

// Grow makes the image at least size bytes long, durably.
func (c *Client) Grow(ctx context.Context, g block.Generation, size int64) error {
	return c.run(ctx, request{op: opGrow, generation: g, length: size}, nil)
}

// Sync makes every write that was completed before the call durable.
func (c *Client) Sync(ctx context.Context, g block.Generation) error {
	return c.run(ctx, request{op: opSync, generation: g}, nil)
}

// ClearDirtyBits clears the dirty bits that a completed Sync made redundant, up to a sequence number.
// It clears the behind bits only if equal is set.
func (c *Client) ClearDirtyBits(ctx context.Context, g block.Generation, upto block.Sequence, equal bool) error {
	return c.run(ctx, request{op: opClearDirtyBits, flags: uint8(bit(equal, flagEqual)), generation: g, number: uint64(upto)}, nil)
}

// ExpireDirtyBits is ClearDirtyBits for equal replicas that are being written. The replica may keep the bits
// on its disk, so that later writes find them set.
func (c *Client) ExpireDirtyBits(ctx context.Context, g block.Generation, upto block.Sequence) error {
	return c.run(ctx, request{op: opClearDirtyBits, flags: flagEqual | flagExpire, generation: g, number: uint64(upto)}, nil)
}

// StoreStamp durably raises the replica's stamp.
func (c *Client) StoreStamp(ctx context.Context, g block.Generation, s block.Stamp) error {
	return c.run(ctx, request{op: opStoreStamp, generation: g, number: uint64(s)}, nil)
}

// StoreLayout durably replaces the replica's layout record. A record beyond the limits is sent as an
// empty one, so that the replica gives up its old record and answers ErrTooLarge.
func (c *Client) StoreLayout(ctx context.Context, g block.Generation, l *block.Layout) error {
	record, err := l.Encode()
	if err != nil && !errors.Is(err, block.ErrTooLarge) {
		return err
	}
	return c.run(ctx, request{op: opStoreLayout, generation: g, payload: len(record)}, record)
}

// DirtyExtents returns the extents with regions marked behind, in order. ErrTooLarge: there are 2.8
// million or more.
func (c *Client) DirtyExtents(ctx context.Context, g block.Generation) ([]block.DirtyExtent, error) {
	answer, err := c.do(ctx, request{op: opDirtyExtents, generation: g}, nil)
	if err != nil {
		return nil, err
	}
	return decodeDirtyExtents(answer)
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
	return decode(answer, sums)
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

// Start starts a read, a mutation or a sync. At most, it writes one short frame to the socket itself.
// In a round of an event loop, small requests share a connection with those of other volumes.
//
// The completions arrive on another goroutine, possibly before Start returns. Two goroutines may
// complete and settle batches concurrently. The caller must not touch the data before its completion.
func (c *Client) Start(r iosched.Request, in *iosched.Batch) {
	if r.IO.Op == block.OpFlush {
		c.enqueueIn(in.Round(), nil, submission{request{op: opSync, generation: r.IO.Generation}, nil, r.Done})
	} else {
		c.startTransfer(in.Round(), r.IO, r.Done, r.Synced)
	}
}

// startTransfer chains a sync to the transfer, unless synced is nil.
func (c *Client) startTransfer(in *round.Round, io *block.IO, done, synced block.Completion) {
	r, data := requestFor(io)
	if synced == nil {
		c.enqueueIn(in, r.checkWith(data), submission{r, data, done})
		return
	}
	r.flags |= flagSyncFollows
	sync := request{op: opChainedSync, generation: r.generation}
	c.enqueueIn(in, r.checkChain(), submission{r, data, done}, submission{sync, nil, synced})
}

// requestFor returns the request for io, and its payload or read buffer.
func requestFor(io *block.IO) (request, []byte) {
	r := request{generation: io.Generation, number: uint64(io.Sequence), offset: io.Offset, length: io.Length}
	if io.NoHole {
		r.flags |= flagNoHole
	}
	data := io.Data
	switch io.Op {
	case block.OpRead:
		r.op = opRead
	case block.OpWrite:
		r.op, r.payload = opWrite, len(data)
	case block.OpTrim:
		r.op, data = opTrim, nil
	case block.OpZero:
		r.op, data = opZero, nil
	}
	return r, data
}

// Reserve always succeeds. The server reserves space just before it writes, and the write itself
// reports ErrNoSpace.
func (c *Client) Reserve(*block.IO) error { return nil }

// TryReserve always succeeds; see Reserve.
func (c *Client) TryReserve(*block.IO) bool { return true }

// Release does nothing; see Reserve.
func (c *Client) Release(*block.IO) {}

// Write executes io and waits for it. ErrNoSpace: every 4 KiB block of the range is
// wholly old or wholly new.
func (c *Client) Write(io *block.IO) error {
	r, data := requestFor(io)
	return c.run(context.Background(), r, data)
}

// Read fills p from off. The range must lie in committed extent groups.
func (c *Client) Read(g block.Generation, p []byte, off int64) error {
	return c.run(context.Background(), request{op: opRead, generation: g, offset: off, length: int64(len(p))}, p)
}
