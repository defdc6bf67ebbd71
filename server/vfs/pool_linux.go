package vfs

import (
	"slices"
	"sync"
)

// maxPooled is the most data of one file that shares an io_submit with other files, in bytes.
const maxPooled = 256 << 10

// pool submits the reads, or the writes, of several files with one system call. A call that blocks
// delays only the files in it: later ones get another goroutine. The ring's mu guards the pool.
type pool struct {
	ring    *ring
	run     func()   // submit, stored so that starting a goroutine does not allocate
	waiting []*queue // a goroutine is about to take them
}

// pooled is the content of one system call.
type pooled struct {
	queues []*queue
	list   []*iocb
}

var pooledCalls = sync.Pool{New: func() any { return new(pooled) }}

func (p *pool) init(r *ring) { p.ring, p.run = r, p.submit }

// join takes over the submission of a queue, unless its operations could delay those of other files.
func (p *pool) join(q *queue) bool {
	if q.bytes > maxPooled || !q.locks.TryLock() {
		return false
	}
	if p.waiting = append(p.waiting, q); len(p.waiting) == 1 {
		go p.run()
	}
	return true
}

// leaveIfBusy gives a queue its own goroutine if it has outgrown the pool since it joined.
func (q *queue) leaveIfBusy() bool {
	if q.bytes <= maxPooled {
		return false
	}
	q.locks.Unlock()
	go q.run()
	return true
}

func (p *pool) submit() {
	r, call := p.ring, pooledCalls.Get().(*pooled)
	r.mu.Lock()
	call.queues, p.waiting = p.waiting, call.queues
	call.queues = slices.DeleteFunc(call.queues, (*queue).leaveIfBusy)
	for _, q := range call.queues {
		call.list = append(call.list, q.posted...)
		q.posted, q.bytes = q.posted[:0], 0
	}
	r.mu.Unlock()
	r.submit(call.list)
	r.mu.Lock()
	for _, q := range call.queues {
		q.locks.Unlock()
		if q.submitting = len(q.posted) > 0; q.submitting && !p.join(q) {
			go q.run()
		}
	}
	r.mu.Unlock()
	clear(call.queues)
	call.queues, call.list = call.queues[:0], call.list[:0]
	pooledCalls.Put(call)
}

// inodeLocks keeps a file out of the pools while a system call locks its inode. Any number of such
// calls hold both locks for reading. A pool only tries its lock, for writing.
type inodeLocks struct {
	reads, writes sync.RWMutex

	table   *inodeTable
	number  uint64
	handles int // guarded by the table's mu
}

// inodeTable gives all handles of a file the same locks.
type inodeTable struct {
	mu   sync.Mutex
	open map[uint64]*inodeLocks
}

func (t *inodeTable) acquire(number uint64) *inodeLocks {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.open == nil {
		t.open = map[uint64]*inodeLocks{}
	}
	l := t.open[number]
	if l == nil {
		l = &inodeLocks{table: t, number: number}
		t.open[number] = l
	}
	l.handles++
	return l
}

func (l *inodeLocks) release() {
	l.table.mu.Lock()
	defer l.table.mu.Unlock()
	if l.handles--; l.handles == 0 {
		delete(l.table.open, l.number)
	}
}

// exclusively makes a system call that locks the file's inode, and so would block io_submit.
func (f *osFile) exclusively(call func() error) error {
	f.inode.reads.RLock()
	defer f.inode.reads.RUnlock()
	f.inode.writes.RLock()
	defer f.inode.writes.RUnlock()
	return retry(call)
}

// exclusivelyWith is exclusively for a call that locks two files.
func (f *osFile) exclusivelyWith(other *osFile, call func() error) error {
	return f.exclusively(func() error { return other.exclusively(call) })
}
