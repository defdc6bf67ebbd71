package link

import (
	"bytes"
	"context"
	"crypto/rand"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/round"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/iosched"
)

// This file is the client's side of a trunk: a connection that carries the small requests of many
// links to one disk. See TRUNKS.md.

const (
	// A link has at most channelRequests and channelBytes outstanding on its trunk, and sends the
	// rest on its own connection.
	channelRequests = iosched.MaxWorkers
	channelBytes    = 256 << 10
	maxChannels     = 1<<16 - 1
)

// trunkKey selects a trunk of a peer.
type trunkKey struct {
	disk block.DiskID
	loop int
}

// trunk is a Client that is never sealed, and the channels that use it. Its peer's mu guards
// channels and users.
type trunk struct {
	key    trunkKey
	dialed chan struct{} // closed when client or err is set
	cancel context.CancelFunc
	client *Client
	err    error

	channels []*channel // by number - 1; nil if free
	users    int
}

// channel is a link's share of a trunk. The mu of the trunk's client guards the counts and closed.
type channel struct {
	link   *Client
	trunk  *trunk
	number uint16

	requests int // queued or sent
	bytes    int64
	closed   bool
	drained  chan struct{} // gets an element when it is closed and has no requests
}

// trunks is a peer's set of trunks.
type trunks struct {
	mu    sync.Mutex
	byKey map[trunkKey]*trunk
}

// failed reports whether the trunk is known to be unusable.
func (t *trunk) failed() bool {
	select {
	case <-t.dialed:
		return t.err != nil || t.client.Err() != nil
	default:
		return false
	}
}

// open gives a link a channel, and starts to dial the trunk if there is none. close must follow.
func (s *trunks) open(link *Client, key trunkKey) *channel {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.byKey[key]
	if t == nil || t.users == maxChannels || t.failed() {
		ctx, cancel := context.WithTimeout(context.Background(), handshakeTime)
		t = &trunk{key: key, dialed: make(chan struct{}), cancel: cancel}
		s.byKey[key] = t
		go func() {
			defer close(t.dialed)
			t.client, t.err = link.dialer.Dial(ctx, link.peer.addr, link.hello)
		}()
	}
	free := slices.Index(t.channels, nil)
	if free < 0 {
		free, t.channels = len(t.channels), append(t.channels, nil)
	}
	t.users++
	t.channels[free] = &channel{link: link, trunk: t, number: uint16(free + 1), drained: make(chan struct{}, 1)}
	return t.channels[free]
}

// close frees a channel's number. The last channel closes the trunk.
func (s *trunks) close(ch *channel) {
	t := ch.trunk
	s.mu.Lock()
	t.channels[ch.number-1] = nil
	t.users--
	last := t.users == 0
	if last && s.byKey[t.key] == t {
		delete(s.byKey, t.key)
	}
	s.mu.Unlock()
	if !last {
		return
	}
	t.cancel()
	if <-t.dialed; t.err == nil {
		t.client.Close()
	}
}

// offer queues small requests on the trunk, to be sent at the end of the round, or at once if in is
// nil. If it returns false, it had no effect.
func (ch *channel) offer(in *round.Round, list []submission) bool {
	t, weight := ch.trunk.client, list[0].weight() // a chained sync has none
	t.mu.Lock()
	defer t.mu.Unlock()
	if ch.closed || t.broken != nil || t.paused || t.pending+len(list) > maxRequests ||
		ch.requests+len(list) > channelRequests || ch.bytes+weight > channelBytes {
		return false
	}
	ch.requests += len(list)
	ch.bytes += weight
	if in != nil && t.queue.head == nil { // otherwise a round or a sender is already responsible for the queue
		in.Defer(t)
	}
	for _, s := range list {
		s.channel = ch.number
		t.push(s).via = ch
	}
	if t.expect(); in == nil {
		t.wakeSender()
	}
	return true
}

// release removes a completed or withdrawn request from the channel. Called with the trunk's mu held.
func (ch *channel) release(o *op) {
	o.via = nil
	ch.bytes -= o.weight()
	if ch.requests--; ch.closed {
		ch.trunk.client.end.Broadcast()
		ch.noteDrained()
	}
}

// retire closes the channel to new requests, and lets the outstanding ones complete.
func (ch *channel) retire() {
	t := ch.trunk.client
	t.mu.Lock()
	defer t.mu.Unlock()
	ch.closed = true
	ch.noteDrained()
}

// noteDrained is called for a closed channel, with the trunk's mu held.
func (ch *channel) noteDrained() {
	if ch.requests == 0 && len(ch.drained) == 0 {
		ch.drained <- struct{}{}
	}
}

// withdraw closes the channel of a failed link or trunk, and returns when all its requests are
// completed. The server may still execute them, so they stay in the trunk's window, with copies of
// their data.
func (ch *channel) withdraw() {
	t := ch.trunk.client
	var lost []block.Completion
	t.layout.Lock()
	t.mu.Lock()
	ch.closed = true
	for _, o := range t.ops {
		if o.via == ch && !o.replied {
			lost = append(lost, o.done)
			o.done, o.data = t.dialer.waiter(), bytes.Clone(o.data)
			ch.release(o)
		}
	}
	t.layout.Unlock()
	for ch.requests > 0 { // the trunk's reader is completing them, and does not block meanwhile
		t.end.Wait()
	}
	reason := t.broken
	t.mu.Unlock()
	for _, done := range lost {
		ch.lose(done, reason)
	}
}

// lose fails a request whose outcome is unknown. Its link fails too, so that a seal drains it.
func (ch *channel) lose(done block.Completion, reason error) {
	ch.link.fail(reason)
	done.Complete(ch.link.Err())
	done.Settle()
}

// congested is Client.Congested for the channel's requests.
func (ch *channel) congested() bool {
	t := ch.trunk.client
	t.mu.Lock()
	defer t.mu.Unlock()
	return ch.requests > 0 && t.overloaded()
}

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
