package core

// Ages of requests, in ticks since their start.
const (
	promptTicks = 1 // less than 400 ms
	queuedTicks = 4 // more than 600 ms, which no cache takes
)

const (
	minDepth = 8 // enough for a disk to sort requests, and for writes to share a commit
	// The bound ends after stillTicks without an answer, or slackTicks in which it was not reached.
	stillTicks = 5
	slackTicks = 50
)

// backlog bounds a volume's requests in flight while its disks answer slowly. See "Long queues" in
// server/primary/LOAD.md.
type backlog struct {
	depth        int // running requests, except reads that had to wait for a buffer
	bound        int // of depth; 0: none
	still, slack int // ticks in a row
}

func (b *backlog) open() bool { return b.bound == 0 || b.depth < b.bound }

func (b *backlog) enter(op *Op) {
	op.atDisk = true
	b.depth++
}

func (b *backlog) leave(op *Op) {
	if op.atDisk {
		op.atDisk = false
		b.depth--
	}
}

// timeAnswer draws the conclusions from the age of a successful IO. A request that was queued for
// long is not replaced, and a prompt one is replaced by two.
func (c *Core) timeAnswer(io *IO) {
	b, age := &c.backlog, c.ticks-io.op.startTick
	if age >= queuedTicks {
		cp, _ := io.owner()
		c.Congested(cp)
		cp.lag = age
	}
	if io.op.pending > 1 {
		return
	}
	switch b.still = 0; {
	case age >= queuedTicks && b.open():
		b.bound, b.slack = max(b.depth-1, minDepth), 0
	case age >= queuedTicks:
		b.bound = max(b.bound-1, minDepth)
	case age <= promptTicks && b.bound > 0 && c.held() > 0:
		b.bound++
	}
}

// tick lifts a bound that is no longer needed, or that requests to a hung replica have used up.
func (b *backlog) tick(congested bool) {
	b.still++
	if b.slack++; !b.open() {
		b.slack = 0
	}
	if b.still >= stillTicks && !congested || b.slack >= slackTicks {
		b.bound = 0
	}
}

// withinDepth reports whether a request may join the disks' queues. Large requests wait for the
// window instead.
func (c *Core) withinDepth(op *Op) bool {
	return c.count[opBacklogged] == 0 && c.backlog.open() || op.inWindow || transferred(op.Req) >= largeRequest
}

// releaseBacklogged makes the oldest backlogged request ready, if it may start.
func (c *Core) releaseBacklogged() bool {
	op := c.lists[opBacklogged].head
	if op == nil || !c.backlog.open() {
		return false
	}
	op.inWindow = true
	c.setState(op, opReady)
	return true
}
