package plain

import (
	"errors"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// posted is an asynchronous disk operation.
type posted struct {
	op     writeOp          // a read uses only its image, its request and its pages
	bounce *[]byte          // aligned buffer for a read into unaligned memory, or nil
	done   block.Completion // nil: a goroutine retries synchronously and reports the result

	commit  bool // a sync is going to follow the write
	durable bool // its transfer includes that sync

	succeeded bool // the transfer, and the checksums so far
	missed    bool // the pages were not cached
	miss      miss

	// Its place in a stepQueue.
	step func(*posted)
	next *posted
}

var postings = sync.Pool{New: func() any { return new(posted) }}

// Submit starts the posted operations. It may block on the disk if wait is set.
func (i *Image) Submit(wait bool) {
	if i.snapshots.IsBase() {
		i.saves.start(i)
	}
	i.lookups.start(i.Disk, 1, wait) // first, because a lone transfer is synchronous
	i.Data.Raw.Submit(wait)
}

// post queues an asynchronous read or write. If it returns false, it had no effect.
func (i *Image) post(t block.Transfer) bool {
	w := t.IO
	if !i.Disk.Direct || w.Offset%grid.Grain != 0 || w.Length%grid.Grain != 0 || !i.Sums.CanHold(w.Offset, w.Length) || i.Enter() != nil {
		return false
	}
	p := postings.Get().(*posted)
	p.op.image, p.op.io, p.op.wait, p.done, p.commit = i, w, t.Wait, t.Done, t.Commit
	if w.Op == block.OpRead && p.read() || w.Op != block.OpRead && p.write() {
		return true
	}
	p.free()
	i.Leave()
	return false
}

func (p *posted) read() bool {
	i, w := p.op.image, p.op.io
	if i.FaultArmed(faultpoint.DiskRead) || i.CheckRead("read", w.Offset, w.Length) != nil {
		return false
	}
	data := w.Data
	if !vfs.Aligned(data) {
		if len(data) > device.MaxBounce {
			return false
		}
		p.bounce = device.SmallBuffer()
		data = (*p.bounce)[:len(data)]
	}
	p.missed = !i.Sums.Hold(&p.op.pages, w.Offset, w.Length)
	begun := p.transfer((*posted).postRead, data)
	if !begun {
		p.op.pages.Release()
	}
	return begun
}

// write admits the write and starts its transfer, or leaves that to the queue of saves.
func (p *posted) write() bool {
	op := &p.op
	if !vfs.Aligned(op.io.Data) {
		return false
	}
	op.access = index.WriteOf(op.io)
	if state := op.begin(); state != index.Ready {
		if state == index.Unsaved {
			op.image.saves.put(p)
		}
		return state == index.Unsaved
	}
	p.missed = !op.pin()
	begun := !op.condemned() && p.transfer((*posted).postWrite, op.io.Data)
	if !begun {
		_ = op.finish(volume.ErrMustWait)
	}
	return begun
}

// transfer queues the I/O of the data, and after a miss also the lookup of the pages.
func (p *posted) transfer(post func(*posted, []byte) bool, data []byte) bool {
	if !p.missed {
		return post(p, data)
	}
	p.miss.pending.Store(2)
	begun := post(p, data)
	if begun {
		p.op.image.lookups.put(p, (*posted).lookUp)
	}
	return begun
}

func (p *posted) postRead(data []byte) bool {
	return p.op.image.Data.Raw.PostRead(data, p.op.io.Offset, p)
}

func (p *posted) postWrite(data []byte) bool {
	return p.commit && p.postDurable() || p.op.image.Data.Raw.PostWrite(data, p.op.io.Offset, p)
}

// Complete implements block.Completion.
func (p *posted) Complete(err error) {
	if p.durable {
		p.endDurable(err)
	}
	if p.succeeded = err == nil; p.succeeded && p.bounce != nil {
		copy(p.op.io.Data, *p.bounce)
	}
	if p.missed && (p.miss.pending.Load() > 1 || !p.miss.found) {
		p.miss.early = true // Settle joins, because p must not be freed before that call
		return
	}
	p.applySums()
	p.finish()
}

// applySums verifies a read or records a write. It blocks if the lookup has not found the pages.
func (p *posted) applySums() {
	op, w := &p.op, p.op.io
	switch {
	case w.Op != block.OpRead:
		var failure error
		if !p.succeeded || p.missed && op.condemned() {
			failure = volume.ErrMustWait
		}
		p.succeeded = op.checksum(failure, op.describe) == nil
	case p.missed && !p.miss.found:
		err := op.image.Sums.Each(w.Offset, w.Offset+w.Length, false, func(page *sums.Page) error {
			p.succeeded = p.succeeded && page.Readable(w.Data, w.Offset)
			return nil
		})
		p.succeeded = p.succeeded && err == nil // the retry reports the cause
	default:
		p.succeeded = p.succeeded && op.pages.Readable(w.Data, w.Offset)
	}
}

// finish completes the operation, or repeats it on the blocking path. settle must follow.
func (p *posted) finish() {
	i, w, c := p.op.image, p.op.io, p.done
	result := volume.ErrMustWait
	if p.succeeded {
		result = nil
	}
	if w.Op == block.OpRead {
		p.op.pages.Release()
	} else {
		p.op.access.Durable = p.durable && p.succeeded
		i.Settle(w, p.op.finish(result))
	}
	i.Leave()
	if p.succeeded {
		c.Complete(nil)
		return
	}
	p.done = nil
	i.repeat(w, c)
}

// repeat executes a posted operation on the blocking path.
func (i *Image) repeat(w *block.IO, c block.Completion) {
	i.Disk.Spawn(func() {
		_, err := i.Execute(block.Transfer{IO: w})
		c.Complete(err)
		c.Settle()
	})
}

// Settle implements block.Completion.
func (p *posted) Settle() {
	if p.miss.early {
		p.join()
	} else {
		p.settle()
	}
}

func (p *posted) settle() {
	if p.done != nil {
		p.done.Settle()
	}
	p.free()
}

func (p *posted) free() {
	if p.bounce != nil {
		device.FreeSmall(p.bounce)
	}
	*p = posted{}
	postings.Put(p)
}

// postDurable queues the write with its sync, if that leaves the image nothing else to sync. If it
// returns false, it had no effect. "Commits" in IO.md has the rules.
func (p *posted) postDurable() bool {
	i, w := p.op.image, p.op.io
	if i.WriteCount.Unsynced() || i.FaultArmed(faultpoint.DiskSync) || !i.Disk.BeginDurable() {
		return false
	}
	p.durable = true // first, because the write may complete at once
	if i.Data.Raw.PostDurable(w.Data, w.Offset, p) {
		return true
	}
	p.durable = false
	i.Disk.EndSync(false)
	return false
}

// endDurable ends the instance if the sync has failed. Repeating the write then reports that.
func (p *posted) endDurable(err error) {
	d := p.op.image.Disk
	p.op.image.countSync()
	if d.EndSync(err == nil); err != nil && !errors.Is(err, vfs.ErrWouldBlock) {
		_ = d.SyncFailed(err)
	}
}

// The following continues the asynchronous operations whose checksums are not cached. "Misses" in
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
