package link

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/round"
	"github.com/gabion-storage/gabion/server/iosched"
)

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
