package core

import "github.com/gabion-storage/gabion/server/block"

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

// backlog bounds a volume's reads, or its writes, in flight while its disks answer them slowly. See
// "Long queues" in server/primary/LOAD.md.
type backlog struct {
	waiting      opState // of the requests that it holds back
	depth        int     // running requests, except reads that had to wait for a buffer
	small        int     // of depth, those below largeRequest
	bound        int     // of depth; 0: none
	still, slack int     // ticks in a row
}

func (b *backlog) open() bool { return b.bound == 0 || b.depth < b.bound }

// admitsSmall reports whether a small request may start. Large ones can keep the bound reached.
func (b *backlog) admitsSmall() bool { return b.open() || b.small < minDepth }

func (b *backlog) count(op *Op, change int) {
	if b.depth += change; op.Req.Length < largeRequest {
		b.small += change
	}
}

// backlogOf returns nil for a trim or zeroing, whose duration says nothing about a queue.
func (c *Core) backlogOf(op *Op) *backlog {
	switch op.Req.Op {
	case block.OpRead:
		return &c.readBacklog
	case block.OpWrite:
		return &c.writeBacklog
	}
	return nil
}

func (c *Core) enterBacklog(op *Op) {
	if op.startTick, op.backlog = c.ticks, c.backlogOf(op); op.backlog != nil {
		op.backlog.count(op, 1)
	}
}

func (op *Op) leaveBacklog() {
	if op.backlog != nil {
		op.backlog.count(op, -1)
		op.backlog = nil
	}
}

// timeAnswer draws the conclusions from the age of a successful IO. A request that was queued for
// long lowers the bound by one, and a prompt one raises it.
func (c *Core) timeAnswer(io *IO) {
	b, age := io.op.backlog, c.ticks-io.op.startTick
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
	case age <= promptTicks && b.bound > 0 && c.count[b.waiting]+c.count[opYielding] > 0:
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

func (c *Core) backlogged() int {
	return c.count[opReadBacklog] + c.count[opWriteBacklog] + c.count[opDiscardBacklog]
}

// mayOverrunWindow reports whether a device's request leaves the window's list at its deadline.
// Beyond its backlog's bound it would only wait at the disk.
func (c *Core) mayOverrunWindow() bool {
	op := c.fairness.waiting.resending.head
	return op != nil && c.backlogOf(op).open()
}

// withinDepth reports whether a request may join the disks' queues. Large requests wait for the
// window instead.
func (c *Core) withinDepth(op *Op) bool {
	b := c.backlogOf(op)
	return b == nil || c.count[b.waiting] == 0 && b.admitsSmall() || op.inWindow || op.Req.Length >= largeRequest
}

// releaseBacklogged makes the oldest backlogged request ready, if it may start.
func (c *Core) releaseBacklogged(b *backlog) bool {
	return b.admitsSmall() && c.releaseOldest(b.waiting)
}

func (c *Core) releaseOldest(s opState) bool {
	op := c.lists[s].head
	if op == nil {
		return false
	}
	op.inWindow = true
	c.setState(op, opReady)
	return true
}
