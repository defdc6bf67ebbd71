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

// startLookups looks up the pages of the image's posted operations: itself if wait is set, and
// otherwise on the disk's goroutine, which one wake-up lets serve many images.
func (i *Image) startLookups(wait bool) {
	p, tail := i.lookups.drain()
	if p != nil && !wait {
		i.shared.lookups.append(p, tail)
		i.shared.lookups.start(i.Disk, 1)
		return
	}
	for p != nil {
		next := p.next // the lookup may free p
		p.lookUp()
		p = next
	}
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
		i.shared.waiting.put(p, (*posted).conclude)
		i.shared.waiting.start(i.Disk, pageWaiters)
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
	p.step, p.next = step, nil
	q.append(p, p)
}

func (q *stepQueue) append(head, tail *posted) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.head == nil {
		q.head = head
	} else {
		q.tail.next = head
	}
	q.tail = tail
}

// drain empties the queue, and returns its first and last operations, or nil.
func (q *stepQueue) drain() (head, tail *posted) {
	q.mu.Lock()
	defer q.mu.Unlock()
	head, q.head = q.head, nil
	return head, q.tail
}

// start adds a worker if there is work and fewer than limit run.
func (q *stepQueue) start(d *device.Device, limit int) {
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
	d.Spawn(q.run)
}

func (q *stepQueue) work() {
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
