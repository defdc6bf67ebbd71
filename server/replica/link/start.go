package link

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/round"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/replica/member"
)

var _ member.Replica = (*Client)(nil)

// Remote is true.
func (*Client) Remote() bool { return true }

// TryReserve always succeeds, like Reserve.
func (*Client) TryReserve(*block.IO) bool { return true }

// Standstill is 0, because only a disk's own server has its probe.
func (*Client) Standstill() time.Duration { return 0 }

// Start starts a read, a mutation or a sync. At most, it writes one short frame to the socket itself.
// In a round of an event loop, small requests share a connection with those of other volumes.
//
// The completions arrive on another goroutine, possibly before Start returns. Two goroutines may
// complete and settle batches concurrently.
func (c *Client) Start(r iosched.Request, in *iosched.Batch) {
	if r.IO.Op == block.OpFlush {
		c.startSync(in.Round(), r.IO.Generation, r.Done)
	} else {
		c.startTransfer(in.Round(), r.IO, r.Done, r.Synced)
	}
}

func (c *Client) startSync(in *round.Round, g block.Generation, done block.Completion) {
	c.enqueueIn(in, nil, submission{request{op: opSync, generation: g}, nil, done})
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
	c.enqueueIn(in, c.checkChain(&r), submission{r, data, done}, submission{sync, nil, synced})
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

// Post is Start for a read, write, trim or zero operation. The caller must not touch io.Data until
// done is completed.
func (c *Client) Post(io *block.IO, done block.Completion) { c.PostIn(nil, io, done) }

// PostSync is Start for a sync.
func (c *Client) PostSync(g block.Generation, done block.Completion) { c.PostSyncIn(nil, g, done) }

// PostThenSync is Start for a write, and a sync that the replica begins when the write has succeeded
// or failed.
func (c *Client) PostThenSync(io *block.IO, written, synced block.Completion) {
	c.PostThenSyncIn(nil, io, written, synced)
}

// PostIn is Post in a round, unless in is nil.
func (c *Client) PostIn(in *round.Round, io *block.IO, done block.Completion) {
	c.startTransfer(in, io, done, nil)
}

// PostSyncIn is PostSync in a round, unless in is nil.
func (c *Client) PostSyncIn(in *round.Round, g block.Generation, done block.Completion) {
	c.startSync(in, g, done)
}

// PostThenSyncIn is PostThenSync in a round, unless in is nil.
func (c *Client) PostThenSyncIn(in *round.Round, io *block.IO, written, synced block.Completion) {
	c.startTransfer(in, io, written, synced)
}
