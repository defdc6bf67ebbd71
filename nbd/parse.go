package nbd

import (
	"fmt"
	"time"

	"github.com/pojntfx/go-nbd/pkg/protocol"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	minBlock      = 512
	maxZeroLength = 1<<32 - minBlock // of a command without payload
)

// parse consumes one request, whose header must be in the read buffer. It adds a valid request to
// the batch and answers an invalid one with an error.
func (c *conn) parse() error {
	rd := &c.reader
	h, ok := wire.ParseRequest(rd.in.Data[rd.r:rd.w])
	if !ok {
		return errMagic
	}
	if h.Command == protocol.TRANSMISSION_TYPE_REQUEST_WRITE && int64(h.Length) > int64(rd.w-rd.r-wire.RequestSize) {
		// Submit first, so that earlier requests do not wait for this payload.
		if err := c.submit(between); err != nil {
			return err
		}
	}
	rd.r += wire.RequestSize
	if h.Command == protocol.TRANSMISSION_TYPE_REQUEST_DISC {
		if err := c.submit(within); err != nil {
			return err
		}
		if !c.info.Resends {
			c.awaitRequests()
		}
		return errDisconnect
	}
	refusal := c.check(h)
	r := c.requestFor(h)
	switch {
	case h.Command == protocol.TRANSMISSION_TYPE_REQUEST_WRITE:
		if refusal != nil {
			if err := c.refusedPayload(r, h); err != nil {
				return err
			}
			break
		}
		return c.parseWrite(r, h)
	case refusal != nil:
	case h.Command == wire.CmdBlockStatus:
		return c.askStatus(r, h)
	default:
		c.accept(r, h, opOf(h.Command))
		if r.Op == block.OpRead {
			rd.bytes += r.Length
		}
		return nil
	}
	r.Err = refusal
	if err := c.enterOne(r); err != nil {
		return err
	}
	c.complete(r)
	return nil
}

// requestFor takes a free request for a header.
func (c *conn) requestFor(h wire.Request) *request {
	r := c.request()
	r.command, r.Cookie, r.Stream, r.Start = h.Command, h.Cookie, c, int64(c.reader.readAt)
	return r
}

// placePayload assigns memory to a write that has acquired its budget.
func (c *conn) placePayload(r *request, n int, taken budget.Grant) {
	r.Op, r.taken, r.buf = block.OpWrite, taken, c.srv.pools.Get(n)
	r.Data = r.buf.Data[:n:n]
}

// accept puts a checked request into the batch.
func (c *conn) accept(r *request, h wire.Request, op block.Op) {
	r.Op = op
	r.FUA = h.Flags&wire.CmdFlagFUA != 0
	r.NoHole = h.Flags&wire.CmdFlagNoHole != 0
	r.Offset, r.Length = int64(h.Offset), int64(h.Length)
	r.observed, r.submitted = c.observer != nil, true
	c.reader.turn++
	r.turn = c.reader.turn
	c.reader.batch = append(c.reader.batch, &r.Request)
}

// parseWrite reads a write's payload. The batch is empty whenever this has to wait.
func (c *conn) parseWrite(r *request, h wire.Request) error {
	rd := &c.reader
	n := int(h.Length)
	weight := buffer.SizeOf(int64(n))
	taken, ok := c.memory.Payloads.Try(weight)
	if !ok {
		err := c.submit(within)
		if err == nil {
			taken, err = c.awaitPayload(weight)
		}
		if err == nil {
			err = c.tooLate(c.srv.now())
		}
		if err != nil {
			taken.Release()
			c.unused(r)
			return err
		}
	}
	c.placePayload(r, n, taken)
	if err := c.readFull(r.Data); err != nil {
		c.unused(r)
		return err
	}
	r.Start = int64(rd.readAt)
	c.accept(r, h, block.OpWrite)
	rd.bytes += int64(n)
	return nil
}

// refusedPayload reads and discards the payload of a rejected write.
func (c *conn) refusedPayload(r *request, h wire.Request) error {
	err := c.submit(within)
	if err == nil && h.Length > maxDrain {
		err = fmt.Errorf("nbd: a write of %d bytes: %w", h.Length, block.ErrTooLarge)
	}
	if err == nil {
		err = c.discard(int64(h.Length))
	}
	if err != nil {
		c.unused(r)
	}
	return err
}

// enterOne counts a request that is not submitted as in flight; its reply does not wait for flush.
func (c *conn) enterOne(r *request) error {
	err := c.submit(within) // a rejected request must not delay earlier ones
	if err == nil {
		err = c.enter(1, false)
	}
	if err != nil {
		c.unused(r)
	}
	return err
}

// unused recycles a request that was never counted as in flight.
func (c *conn) unused(r *request) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.inflight++ // recycle decrements it
	r.observed = false
	c.recycle(r)
}

// opOf is the operation of a checked command.
func opOf(command uint16) block.Op {
	switch command {
	case protocol.TRANSMISSION_TYPE_REQUEST_READ:
		return block.OpRead
	case wire.CmdFlush:
		return block.OpFlush
	case wire.CmdTrim:
		return block.OpTrim
	case wire.CmdWriteZeroes:
		return block.OpZero
	}
	panic(fmt.Sprintf("nbd: unknown command %d passed validation", command))
}

// check validates a request. It returns a bare sentinel, so that a rejection allocates nothing.
func (c *conn) check(h wire.Request) error {
	const (
		read  = protocol.TRANSMISSION_TYPE_REQUEST_READ
		write = protocol.TRANSMISSION_TYPE_REQUEST_WRITE
	)
	flags := wire.CmdFlagFUA
	longest := uint32(maxZeroLength)
	switch h.Command {
	case read:
		if longest = block.MaxPayload; c.structured {
			flags |= wire.CmdFlagDF
		}
	case write:
		longest = block.MaxPayload
	case wire.CmdWriteZeroes:
		flags |= wire.CmdFlagNoHole
	case wire.CmdTrim:
	case wire.CmdBlockStatus:
		if !c.allocation {
			return block.ErrInvalid
		}
		flags |= wire.CmdFlagReqOne
	case wire.CmdFlush:
		if h.Flags&^flags != 0 || h.Length != 0 || h.Offset != 0 {
			return block.ErrInvalid
		}
		return nil
	default:
		return block.ErrInvalid
	}
	if h.Flags&^flags != 0 {
		return block.ErrInvalid
	}
	changes := h.Command == write || h.Command == wire.CmdTrim || h.Command == wire.CmdWriteZeroes
	if changes && c.info.ReadOnly {
		return block.ErrReadOnly
	}
	if h.Length == 0 || h.Length > longest || (h.Offset|uint64(h.Length))%minBlock != 0 {
		return block.ErrInvalid
	}
	if !c.within(h) {
		if h.Command == write || h.Command == wire.CmdWriteZeroes {
			return block.ErrNoSpace
		}
		return block.ErrInvalid
	}
	return nil
}

// within checks the bounds, against the size that the Device has now. Beyond the last known size,
// it waits for a handover to end.
func (c *conn) within(h wire.Request) bool {
	if inside(h, c.size) {
		return true
	}
	dev, device := c.use()
	if dev == nil {
		return false
	}
	size := dev.Info().Size
	c.used(device)
	if size < block.MaxVolumeSize {
		// A Device whose volume may have moved reports MaxVolumeSize; only the next Device knows
		// the real size.
		c.size = max(c.size, size)
	}
	return inside(h, size)
}

func inside(h wire.Request, size int64) bool {
	return h.Offset <= uint64(size) && uint64(h.Length) <= uint64(size)-h.Offset
}

// awaitRequests waits after DISC until the Device has completed all requests, because Disconnect
// would drop those that it holds back. The client need not stay for the replies. The wait ends
// early on Shutdown, or when no request has completed for StallTimeout.
func (c *conn) awaitRequests() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.parting = true
	stalled := false
	timer := time.AfterFunc(c.srv.cfg.StallTimeout, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		stalled = true
		c.room.Broadcast()
	})
	defer timer.Stop()
	for (c.busy > 0 || c.moving.active) && !stalled && !c.shutdown {
		before := c.busy
		if c.room.Wait(); c.busy < before {
			timer.Reset(c.srv.cfg.StallTimeout)
		}
	}
}

// hasParted reports whether the reader has parsed DISC.
func (c *conn) hasParted() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.parting
}
