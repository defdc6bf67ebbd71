package vfs

import (
	"errors"
	"os"
	"sync"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// ring executes asynchronous direct I/O with io_submit(2). Blocking a thread for each operation
// would cost several times as much as the operation. All files below a directory share one ring.
type ring struct {
	start sync.Once
	ctx   uintptr  // the kernel's aio_context_t; 0 if AIO is unavailable
	wake  *os.File // an eventfd that the kernel increments for each completion
	slots []slot

	// Owned by the reap goroutine.
	events [64]ioEvent
	told   [64]block.Completion

	mu   sync.Mutex
	free *slot
	busy int // slots that are not free

	reads, writes pool
	inodes        inodeTable
}

// queue holds one file's operations until they are submitted to the kernel. Submission can block,
// so it runs on a separate goroutine unless the caller may wait.
type queue struct {
	ring  *ring
	pool  *pool
	locks *sync.RWMutex // see inodeLocks
	run   func()        // submit, stored so that starting a goroutine does not allocate
	taken []*iocb       // owned by the submitting goroutine

	// Guarded by the ring's mu.
	posted     []*iocb
	bytes      int  // of posted
	submitting bool // a goroutine is submitting, or is about to
}

func newQueue(r *ring, p *pool, locks *sync.RWMutex) *queue {
	q := &queue{ring: r, pool: p, locks: locks}
	q.run = q.submit
	return q
}

// ringSize limits the asynchronous operations in flight. Further ones use blocking calls.
const ringSize = 1024

// operation is a read or a write.
type operation struct {
	opcode    uint16
	fd        int
	data      []byte
	off       int64
	done      block.Completion
	durableIn *osFile // the file, if it is a durable write
}

// result interprets the outcome of the operation: the bytes transferred, or a negated errno.
func (o *operation) result(n int64) error {
	switch {
	case n == int64(len(o.data)):
		return nil
	case n < 0 && o.durableIn != nil:
		return o.durableIn.durableFailure(unix.Errno(-n))
	}
	return ErrWouldBlock
}

// slot is an operation in flight. It keeps the buffer alive while the kernel uses it.
type slot struct {
	operation
	cb   iocb
	next *slot
}

// iocb and ioEvent mirror the kernel's structs for little-endian machines (linux/aio_abi.h).
type iocb struct {
	data         uint64
	_, _         uint32
	opcode       uint16
	_            int16
	fd           uint32
	buf, length  uint64
	offset       int64
	_            uint64
	flags, resfd uint32
}

type ioEvent struct {
	data, _   uint64
	result, _ int64
}

const (
	iocbRead, iocbWrite = 0, 1
	iocbResfd           = 1
)

func (r *ring) open() {
	fd, err := unix.Eventfd(0, unix.EFD_CLOEXEC|unix.EFD_NONBLOCK)
	if err != nil {
		return
	}
	r.wake, r.slots = os.NewFile(uintptr(fd), "eventfd"), make([]slot, ringSize)
	// This fails if the runtime cannot poll the eventfd, which would lose completions.
	err = r.wake.SetReadDeadline(time.Time{})
	if err == nil {
		if _, _, errno := unix.Syscall(unix.SYS_IO_SETUP, ringSize, uintptr(unsafe.Pointer(&r.ctx)), 0); errno != 0 {
			err = errno
		}
	}
	if err != nil {
		_ = r.wake.Close()
		return
	}
	for i := range r.slots {
		s := &r.slots[i]
		s.cb = iocb{data: uint64(i), flags: iocbResfd, resfd: uint32(fd)}
		s.next, r.free = r.free, s
	}
	r.reads.init(r)
	r.writes.init(r)
	go r.reap()
}

// close shuts down the ring. No operation may be in flight.
func (r *ring) close() {
	r.start.Do(func() {}) // prevents a later open
	if r.ctx != 0 {
		_ = r.wake.Close()
	}
}

// post queues an operation. If it returns false, it had no effect.
func (q *queue) post(o operation) bool {
	r, p := q.ring, o.data
	r.start.Do(r.open)
	if r.ctx == 0 || len(p) == 0 {
		return false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.free
	if s == nil {
		return false
	}
	r.busy++
	r.free, s.next = s.next, nil
	s.operation = o
	s.cb.opcode, s.cb.fd, s.cb.offset = o.opcode, uint32(o.fd), o.off
	s.cb.buf, s.cb.length = uint64(uintptr(unsafe.Pointer(&p[0]))), uint64(len(p))
	q.posted = append(q.posted, &s.cb)
	q.bytes += len(p)
	return true
}

// begin submits the queued operations, on the caller's goroutine if wait is set.
func (q *queue) begin(wait bool) {
	r := q.ring
	r.mu.Lock()
	idle := len(q.posted) > 0 && !q.submitting // an active submitter picks up new operations
	q.submitting = q.submitting || idle
	pooled := idle && !wait && q.pool.join(q)
	r.mu.Unlock()
	switch {
	case !idle, pooled:
	case wait:
		q.submit()
	default:
		go q.run()
	}
}

// submit passes operations to the kernel until the queue is empty. It executes a lone operation
// synchronously, which is cheaper than a completion event.
func (q *queue) submit() {
	r := q.ring
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(q.posted) > 0 {
		q.posted, q.taken, q.bytes = q.taken[:0], q.posted, 0
		if r.busy == 1 {
			s := &r.slots[q.taken[0].data]
			q.submitting = false // new operations need not wait for this one
			r.mu.Unlock()
			r.do(s)
			r.mu.Lock()
			return
		}
		r.mu.Unlock()
		r.submit(q.taken)
		r.mu.Lock()
	}
	q.submitting = false
}

// submit passes operations to the kernel, and may block.
func (r *ring) submit(list []*iocb) {
	for len(list) > 0 {
		n, _, errno := unix.Syscall(unix.SYS_IO_SUBMIT, r.ctx, uintptr(len(list)), uintptr(unsafe.Pointer(&list[0])))
		if errno != 0 { // the error applies to the first operation
			r.finish(&r.slots[list[0].data], 0).Settle()
			n = 1
		}
		list = list[n:]
	}
}

// do executes an operation synchronously.
func (r *ring) do(s *slot) {
	call := writeDirect
	if s.cb.opcode == iocbRead {
		call = readDirect
	}
	n, err := call(s.fd, s.data, s.off)
	if errno, failed := errors.AsType[unix.Errno](err); failed {
		n = -int(errno)
	}
	r.finish(s, int64(n)).Settle()
}

// finish frees a slot and completes its operation with the outcome n. The caller must call Settle on
// the result.
func (r *ring) finish(s *slot, n int64) block.Completion {
	r.mu.Lock()
	o := s.operation
	s.operation = operation{}
	s.next, r.free = r.free, s
	r.busy--
	r.mu.Unlock()
	o.done.Complete(o.result(n))
	return o.done
}

// reap delivers completions until the ring is closed.
func (r *ring) reap() {
	raw, err := r.wake.SyscallConn()
	if err == nil {
		// The eventfd is never read: the runtime's poller reports each increment.
		_ = raw.Read(func(uintptr) bool { r.tell(); return false })
	}
	_, _, _ = unix.Syscall(unix.SYS_IO_DESTROY, r.ctx, 0, 0)
}

// tell delivers the available completions without blocking.
func (r *ring) tell() {
	var now unix.Timespec
	for n := len(r.events); n == len(r.events); {
		got, _, errno := unix.RawSyscall6(unix.SYS_IO_GETEVENTS, r.ctx, 0, uintptr(len(r.events)), uintptr(unsafe.Pointer(&r.events)), uintptr(unsafe.Pointer(&now)), 0)
		if n = int(got); errno != 0 {
			n = 0
		}
		told := r.told[:0]
		for _, e := range r.events[:n] {
			told = append(told, r.finish(&r.slots[e.data], e.result))
		}
		for _, c := range told {
			c.Settle()
		}
		clear(told)
	}
}
