package link

import (
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/internal/block"
)

// read is the reader goroutine. It delivers replies until the connection ends, and then fails the
// remaining requests.
func (c *Client) read() {
	defer c.leave()
	defer c.followPolicy()()
	var err error
	for err == nil {
		err = c.reply()
	}
	if errors.Is(err, io.EOF) {
		err = errEnded
	}
	c.fail(err)
	c.endBatch()
	c.in.close()
	_ = c.in.conn.Close()
	c.failPending()
	c.dialer.connections.Add(-1)
}

// reply reads one reply. An error ends the connection.
func (c *Client) reply() error {
	c.in.rest()
	p, err := c.in.peek(replySize)
	if err != nil {
		return err
	}
	r, sum, err := decodeReply(p)
	if err != nil {
		return err
	}
	c.in.skip(replySize)
	if congested := r.flags&flagCongested != 0; congested != c.congested.Load() {
		c.congested.Store(congested)
	}
	if shared := r.flags&flagShared != 0; shared != c.shared.Load() {
		c.shared.Store(shared)
	}
	if r.cookie == 0 {
		return nil // a ping reply
	}
	// Buffering a payload lets one plain read fetch several replies. On a trunk it also ensures that
	// withdraw never waits for the socket.
	if r.payload <= smallSize && (c.in.secured == nil || c.isTrunk.Load()) {
		if _, err := c.in.peek(r.payload); err != nil {
			return err
		}
	}
	o, err := c.find(r.cookie)
	if err != nil {
		return err
	}
	outcome, err := c.outcome(o, r, sum)
	if err == nil && o.op == opStartTLS {
		err = c.startTLS(outcome)
	}
	if err != nil {
		return err
	}
	if !o.long() || c.decide(o, outcome) {
		done := o.done
		o.done = nil
		c.answered = append(c.answered, o)
		if o.via != nil {
			o.via.link.shared.Store(c.shared.Load())
			c.foreign = append(c.foreign, done)
		} else if _, call := done.(*waiter); !call { // a waiter's Settle would not process the batch
			c.last = done
		}
		done.Complete(outcome)
	}
	return nil
}

// find returns the op that a reply belongs to.
func (c *Client) find(cookie uint64) (o *op, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if i := cookie & (1<<32 - 1); i < uint64(len(c.ops)) {
		o = c.ops[i]
	}
	if o == nil || o.cookie != cookie || !o.sent || o.replied {
		return nil, fmt.Errorf("%w: unsolicited reply", block.ErrInvalid)
	}
	o.replied = true
	return o, nil
}

// decide reports whether the reader may complete the op. If the sender still uses the op's data, it
// stores the outcome for the sender to deliver.
func (c *Client) decide(o *op, outcome error) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if o.sending {
		o.decided, o.err = true, outcome
	}
	return !o.sending
}

// outcome reads a reply's payload and returns the request's result. err ends the connection.
func (c *Client) outcome(o *op, r reply, want uint32) (outcome, err error) {
	if r.status == 0 && (r.payload > o.maxAnswer() || o.op == opRead && r.payload != len(o.data)) {
		return nil, fmt.Errorf("%w: a reply of %d bytes to a request of type %d and length %d", block.ErrInvalid, r.payload, o.op, o.length)
	}
	p := o.data // a read's destination
	if r.status != 0 || o.op != opRead {
		p = make([]byte, r.payload)
		if w, ok := o.done.(*waiter); ok {
			w.data = p
		}
	}
	if len(p) > smallSize {
		c.inLongReply.Store(true)
		defer c.inLongReply.Store(false)
	}
	sum, err := c.in.full(0, p)
	if err == nil && c.in.damaged(sum, want) {
		err = errChecksum
	}
	return errorOf(r.status, p), err
}

// endBatch ends a batch of replies. It is called before the reader may block.
func (c *Client) endBatch() {
	if len(c.answered) == 0 {
		return
	}
	c.mu.Lock()
	for _, o := range c.answered {
		c.release(o)
	}
	c.wakeSender()
	c.mu.Unlock()
	clear(c.answered)
	c.answered = c.answered[:0]
	if last := c.last; last != nil {
		c.last = nil
		last.Settle()
	}
	for _, done := range c.foreign {
		done.Settle()
	}
	clear(c.foreign)
	c.foreign = c.foreign[:0]
}

// failPending fails the pending operations of a closed connection, once the sender has stopped.
func (c *Client) failPending() {
	c.mu.Lock()
	for c.sending {
		c.end.Wait()
	}
	ops, reason := c.ops, c.broken
	c.ops, c.free, c.queue = nil, nil, opList{}
	c.mu.Unlock()
	var last block.Completion
	for _, o := range ops {
		if o.done == nil {
			continue
		}
		if o.via != nil {
			o.via.lose(o.done, reason)
			c.mu.Lock()
			o.via.release(o)
			c.mu.Unlock()
			continue
		}
		if _, call := o.done.(*waiter); !call {
			last = o.done
		}
		o.done.Complete(reason)
	}
	if last != nil {
		last.Settle()
	}
}
