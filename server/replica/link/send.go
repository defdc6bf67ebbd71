package link

// long reports whether an op's payload is not copied to travel with others.
func (o *op) long() bool { return o.payload > smallSize }

// copied is how many bytes of an op's frame are.
func (o *op) copied() int {
	if o.long() {
		return requestSize
	}
	return requestSize + o.payload
}

// sendable reports whether something may be sent now. Called with mu held.
func (c *Client) sendable() bool {
	return c.ping || c.queue.head != nil && c.fits(c.queue.head)
}

// fits reports whether an op fits into the window. The server reads on whatever its disk does, because it can hold all of that.
func (c *Client) fits(o *op) bool {
	return c.requests < maxRequests && c.bytes+o.weight() <= maxBytes
}

// wakeSender starts a sender goroutine if frames are queued and none is running. Called with mu
// held.
func (c *Client) wakeSender() {
	if !c.sending && c.broken == nil && c.sendable() {
		c.sending = true
		c.running++
		go c.send()
	}
}

// sendAll has the role of sending until there is nothing to send.
func (c *Client) sendAll() {
	c.mu.Lock()
	for c.broken == nil && c.sendable() {
		ping, batch := c.take()
		c.mu.Unlock()
		c.sendBatch(ping, batch)
		c.mu.Lock()
	}
	c.mu.Unlock()
	c.leaveRole()
}

// leaveRole ends the role of sending, and the goroutine's part in the client.
func (c *Client) leaveRole() {
	c.mu.Lock()
	c.sending = false
	c.wakeSender()
	c.mu.Unlock()
	c.leave()
}

// take takes from the queue what leaves by one write: as much as can be copied to travel together, or up to one long
// payload. Called with mu held and the role of sending.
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
		if o.long() {
			break
		}
	}
	c.dialer.requests.Add(n)
	return ping, l.head
}

// sendBatch sends what was taken.
func (c *Client) sendBatch(ping bool, batch *op) {
	if ping {
		r := request{op: opPing}
		r.put(c.out.grow(requestSize), nil)
	}
	for o := batch; o != nil; o = o.next {
		c.layOut(o)
	}
	long := c.sent(batch)
	if err := c.out.send(c.conn); err != nil {
		c.fail(err)
	}
	if long != nil {
		c.leaveData(long)
	}
}

// layOut puts an op's frame behind those that leave with it.
func (c *Client) layOut(o *op) {
	p := c.out.grow(o.copied())
	if o.long() {
		o.put(p, o.data)
		c.out.refer(o.data)
		return
	}
	copy(p[requestSize:], o.data) // nothing, of a read
	o.put(p, p[requestSize:])
}

// sent says that a batch is about to leave, so that answers are expected. It returns the op whose data is still
// needed, if there is one.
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

// leaveData says that an op's data is not needed any more, and passes on its answer if that came before.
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
