package link

import "github.com/gabion-storage/gabion/internal/block"

// This file sends the replies of finished jobs. One goroutine at a time does so, also for the jobs
// that finish in the meantime.

// landing is the Completion of a job. It can be reused right after Complete, even before Settle,
// because Settle uses only the connection.
type landing struct {
	c    *conn // never changes
	j    *job
	next *landing
}

var _ block.Completion = (*landing)(nil)

// newLanding returns the Completion of a job. Called with mu held.
func (c *conn) newLanding(j *job) *landing {
	l := c.landings
	if l == nil {
		l = &landing{c: c}
	} else {
		c.landings, l.next = l.next, nil
	}
	l.j = j
	return l
}

// Complete implements block.Completion.
func (l *landing) Complete(err error) {
	c, j := l.c, l.j
	sync := j.then
	j.err, j.then = err, nil
	c.mu.Lock()
	c.done.push(j)
	l.j, l.next, c.landings = nil, c.landings, l
	c.mu.Unlock()
	if sync != nil { // only now, so that the write is answered first
		go c.call(sync)
	}
}

// Settle implements block.Completion.
func (l *landing) Settle() {
	c := l.c
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.answering && c.done.head != nil {
		c.answering = true
		c.tryAnswer()
	}
}

// tryAnswer sends the replies of finished jobs; the caller has set c.answering. It leaves any send
// that may block to a goroutine, so that a stalled client cannot delay the disk's completions.
// Called with mu held, which it releases while sending.
func (c *conn) tryAnswer() {
	for sent := true; sent && c.done.head != nil && c.done.head.quick() && c.sending.TryLock(); {
		for c.done.head != nil && c.done.head.quick() && c.late.free() >= replySize+smallSize {
			j := c.done.pop()
			c.leaveWindow(j)
			c.layOut(j)
			c.drop(j)
		}
		c.mu.Unlock()
		c.in.heard.Store(false)
		if sent = c.late.trySend(c.stream); sent {
			c.sending.Unlock()
		}
		c.mu.Lock()
	}
	if c.done.head == nil && c.late.empty() {
		c.endAnswering()
		return
	}
	go c.answerLate()
}

// quick reports whether the job succeeded and its reply is small enough to copy into a batch.
func (j *job) quick() bool { return j.err == nil && len(j.answer) <= smallSize }

// runAnswer is a goroutine that sends the replies that tryAnswer left, until there are no more.
func (c *conn) runAnswer() {
	if !c.late.empty() { // tryAnswer started this write and left c.sending locked
		c.sendLocked(&c.late)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.done.head != nil {
		batch := c.done.head
		c.done = jobList{}
		for j := batch; j != nil; j = j.next {
			c.leaveWindow(j)
		}
		c.mu.Unlock()
		c.answer(batch)
		c.mu.Lock()
	}
	c.endAnswering()
}

// endAnswering gives up the right to send replies. Called with mu held.
func (c *conn) endAnswering() {
	if c.answering = false; c.requests == 0 {
		c.ended.Broadcast()
	}
}

// leaveWindow removes a request from the window before the client can see its reply. Called with mu
// held.
func (c *conn) leaveWindow(j *job) {
	c.requests--
	c.bytes -= j.weight()
}

// answer sends the replies of a batch and releases its jobs.
func (c *conn) answer(batch *job) {
	for j := batch; j != nil; j = j.next {
		c.layOut(j)
	}
	c.send(&c.late)
	for batch != nil {
		j := batch
		batch = j.next
		c.drop(j)
	}
}

// layOut appends a job's reply to the output, which it flushes first if there is no room.
func (c *conn) layOut(j *job) {
	o := &c.late
	status, text := statusOf(j.err)
	data := j.answer
	if status != 0 {
		data = []byte(text)
	}
	n := replySize
	if len(data) <= smallSize {
		n += len(data)
	}
	if o.free() < n {
		c.send(o)
	}
	p := o.grow(n)
	(&reply{flags: c.flags(), cookie: j.cookie, status: status}).put(p, data)
	if copy(p[replySize:], data) < len(data) {
		o.refer(data)
	}
}
