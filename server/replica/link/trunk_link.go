package link

import (
	"context"
	"crypto/rand"
	"time"

	"github.com/gabion-storage/gabion/internal/round"
	"github.com/gabion-storage/gabion/internal/wait"
)

// This file is a link's use of a trunk. See TRUNKS.md.

// rebindTime is how long a link stays without a trunk after a failure or a change of its loop.
const rebindTime = time.Second

// enqueueIn is enqueue that prefers the trunk in a round, and while the link has a backlog.
func (c *Client) enqueueIn(in *round.Round, err error, list ...submission) {
	if (in != nil || c.backlogged.Load()) && err == nil && list[0].suitsTrunk() {
		switch ch := c.channel.Load(); {
		case ch != nil && in != nil && in.Loop != ch.trunk.key.loop:
			ch.retire()
		case ch != nil && ch.offer(in, list):
			return
		case ch == nil && in != nil:
			c.seekTrunk(in.Loop)
		case ch == nil:
			c.seekTrunk(0)
		}
	}
	c.enqueue(err, list...)
}

// suitsTrunk reports whether a channel may carry the request.
func (r *request) suitsTrunk() bool {
	return (r.op == opRead || r.op == opWrite) && r.length <= smallSize || r.op == opSync || r.op == opChainedSync || r.op == opGrantLease
}

// seekTrunk starts to get a channel in the background, unless that is under way or impossible.
func (c *Client) seekTrunk(loop int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.seeking || c.broken != nil || c.peer.addr == "" {
		return
	}
	c.seeking = true
	c.running++
	go func() {
		defer c.leave()
		c.useTrunk(loop)
		wait.Sleep(c.ctx, rebindTime)
		c.mu.Lock()
		defer c.mu.Unlock()
		c.seeking = false
	}()
}

// useTrunk holds a channel until it has retired, or the link or the trunk ends.
func (c *Client) useTrunk(loop int) {
	ch := c.peer.trunks.open(c, trunkKey{c.hello.Disk, loop})
	defer c.peer.trunks.close(ch)
	if ch.bind(c.ctx) != nil {
		return // the link's own connection serves as well
	}
	c.channel.Store(ch)
	select {
	case <-c.ctx.Done():
	case <-ch.trunk.client.ctx.Done():
	case <-ch.drained:
	}
	c.channel.Store(nil)
	ch.withdraw()
}

// bind tells the server which link the channel stands for.
func (ch *channel) bind(ctx context.Context) error {
	t := ch.trunk
	select {
	case <-t.dialed:
	case <-ctx.Done():
		return ctx.Err()
	}
	if t.err != nil {
		return t.err
	}
	t.client.isTrunk.Store(true)
	var name linkName
	_, _ = rand.Read(name[:]) // never fails
	if err := ch.link.run(ctx, request{op: opName, payload: len(name)}, name[:]); err != nil {
		return err
	}
	return t.client.run(ctx, request{op: opBind, number: uint64(ch.number), payload: len(name)}, name[:])
}
