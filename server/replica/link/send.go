package link

import "github.com/gabion-storage/gabion/internal/socket"

// long reports whether an op's payload is sent by reference instead of copied into the batch.
func (o *op) long() bool { return o.payload > smallSize }

// copied returns how many bytes of an op's frame are copied into the batch.
func (o *op) copied() int {
	if o.long() {
		return requestSize
	}
	return requestSize + o.payload
}

// sendable reports whether something may be sent now. Called with mu held.
func (c *Client) sendable() bool {
	return !c.paused && (c.ping || c.queue.head != nil && c.fits(c.queue.head))
}

// fits reports whether an op fits into the window.
func (c *Client) fits(o *op) bool {
	return c.requests < maxRequests && c.bytes+o.weight() <= maxBytes
}

// wakeSender starts a sender goroutine if frames are queued and none is running. Called with mu
// held.
func (c *Client) wakeSender() {
	if c.takeRole() {
		go c.send()
	}
}

// takeRole takes the sender role if it is free and has work. Called with mu held.
func (c *Client) takeRole() bool {
	if c.sending || c.broken != nil || !c.sendable() {
		return false
	}
	c.sending = true
	c.running++
	return true
}

// Submit implements round.Queue: it sends the queued requests without blocking.
func (c *Client) Submit(bool) {
	c.mu.Lock()
	c.sendInline()
}

// sendInline sends as much as the socket takes at once, and leaves the rest to a goroutine. It is
// called with mu held, and releases it.
func (c *Client) sendInline() {
	if !c.takeRole() {
		c.mu.Unlock()
		return
	}
	ping, batch := c.take()
	c.mu.Unlock()
	long := c.layOutBatch(ping, batch)
	if c.out.trySend(c.stream) {
		c.leaveRole()
		return
	}
	go func() {
		c.sendOutput(long)
		c.sendAll()
	}()
}

// sendAll acts as the sender until nothing more can be sent.
func (c *Client) sendAll() {
	c.mu.Lock()
	for c.broken == nil && c.sendable() {
		ping, batch := c.take()
		c.mu.Unlock()
		c.sendOutput(c.layOutBatch(ping, batch))
		c.mu.Lock()
	}
	c.mu.Unlock()
	c.leaveRole()
}

// leaveRole releases the sender role and removes the goroutine from the running count.
func (c *Client) leaveRole() {
	c.mu.Lock()
	c.sending = false
	c.wakeSender()
	c.mu.Unlock()
	c.leave()
}

// take dequeues the ops for one socket write: as many as fit into the buffer, up to and including
// the first long payload or the start of TLS. Called by the sender with mu held.
func (c *Client) take() (ping bool, batch *op) {
	ping, c.ping = c.ping, false
	var l opList
	n := uint64(0)
	for room := chunkSize - requestSize; c.queue.head != nil && c.fits(c.queue.head); n++ {
		o := c.queue.head
		if room -= o.copied(); room < 0 {
			break
		}
		l.push(c.queue.pop())
		c.requests++
		c.bytes += o.weight()
		if c.paused = o.op == opStartTLS; c.paused || o.long() {
			break
		}
	}
	c.dialer.requests.Add(n)
	return ping, l.head
}

// layOutBatch puts a batch that take returned into the output. It returns the op whose data the
// output references, if any.
func (c *Client) layOutBatch(ping bool, batch *op) (long *op) {
	c.layout.Lock()
	defer c.layout.Unlock()
	if ping {
		r := request{op: opPing}
		r.put(c.out.grow(requestSize), nil)
	}
	for o := batch; o != nil; o = o.next {
		c.layOut(o)
	}
	return c.sent(batch)
}

// sendOutput sends what layOutBatch has prepared.
func (c *Client) sendOutput(long *op) {
	if err := c.out.send(c.stream); err != nil {
		c.fail(err)
	}
	if long != nil {
		c.leaveData(long)
	}
}

// layOut appends an op's frame to the output.
func (c *Client) layOut(o *op) {
	if _, ok := c.stream.(*socket.TLSConn); ok {
		o.flags |= flagSecured
	}
	p := c.out.grow(o.copied())
	if o.long() {
		o.put(p, o.data)
		c.out.refer(o.data)
		return
	}
	copy(p[requestSize:], o.data) // copies nothing for a read
	o.put(p, p[requestSize:])
}

// sent flags a batch as expecting replies, just before it is written. It returns the op whose data
// the sender still references, if any.
func (c *Client) sent(batch *op) (long *op) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for batch != nil {
		o := batch
		batch, o.next = o.next, nil
		o.sent = true
		if o.long() {
			o.sending, long = true, o
		}
	}
	return long
}

// leaveData ends the sender's use of an op's data, and completes the op if its reply has arrived.
func (c *Client) leaveData(o *op) {
	c.mu.Lock()
	o.sending = false
	decided := o.decided
	c.mu.Unlock()
	if !decided {
		return
	}
	done := o.done
	o.done = nil
	done.Complete(o.err)
	c.mu.Lock()
	c.release(o)
	c.mu.Unlock()
	done.Settle()
}
