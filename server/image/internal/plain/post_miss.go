package plain

import (
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
)

// This file continues the asynchronous operations whose checksums are not cached. "Misses" in
// CHECKSUMS.md has the steps.

// pageWaiters is the number of goroutines per disk that wait for pages. It does not limit the reads
// in flight, which the lookups start.
const pageWaiters = 4

// miss is the state of an operation that was posted without its pages.
type miss struct {
	// pending counts the transfer and the lookup until they end. The last one owns the operation.
	pending atomic.Int32
	found   bool // the lookup has pinned the pages
	early   bool // the transfer has ended without them
}

// lookUp pins the pages if the kernel has them in memory, and otherwise makes it read them.
func (p *posted) lookUp() {
	s, w := p.op.image.Sums, p.op.io
	if p.miss.found = s.HoldFrom(sums.FromPageCache, &p.op.pages, w.Offset, w.Length); !p.miss.found {
		s.Prefetch(w.Offset, w.Length)
	}
	p.join()
}

// join ends the transfer or the lookup. The caller must not use p afterwards.
func (p *posted) join() {
	switch {
	case p.miss.pending.Add(-1) > 0:
	case p.miss.found:
		p.conclude()
	default:
		i := p.op.image
		i.waiting.put(p, (*posted).conclude)
		i.waiting.start(i.Disk, pageWaiters, false)
	}
}

// conclude ends an operation whose transfer and lookup have ended. It blocks like applySums.
func (p *posted) conclude() {
	p.applySums()
	p.finish()
	p.settle()
}

// stepQueue runs steps that may block on a limited number of goroutines, oldest first.
type stepQueue struct {
	mu         sync.Mutex
	head, tail *posted
	workers    int
	run        func() // work, stored so that starting a goroutine does not allocate
}

// put queues an operation's next step; start must follow.
func (q *stepQueue) put(p *posted, step func(*posted)) {
	q.mu.Lock()
	defer q.mu.Unlock()
	p.step, p.next = step, nil
	if q.head == nil {
		q.head = p
	} else {
		q.tail.next = p
	}
	q.tail = p
}

// start adds a worker if there is work and fewer than limit run. If wait is set, the caller is that
// worker.
func (q *stepQueue) start(d *device.Device, limit int, wait bool) {
	q.mu.Lock()
	if q.head == nil || q.workers == limit {
		q.mu.Unlock()
		return
	}
	q.workers++
	if q.run == nil {
		q.run = q.work
	}
	q.mu.Unlock()
	if wait {
		q.work()
	} else {
		d.Spawn(q.run)
	}
}

// growStack makes room for a completion while the stack is still short. Growing it step by step below
// a deep call took 3% of a busy server's CPU time.
//
//go:noinline
func growStack(i int) byte {
	var room [8 << 10]byte
	return room[i]
}

func (q *stepQueue) work() {
	growStack(0)
	for p := q.take(); p != nil; p = q.take() {
		p.step(p)
	}
}

// take returns the oldest operation. After nil, the caller is no longer a worker.
func (q *stepQueue) take() *posted {
	q.mu.Lock()
	defer q.mu.Unlock()
	p := q.head
	if p == nil {
		q.workers--
	} else {
		q.head = p.next
	}
	return p
}
