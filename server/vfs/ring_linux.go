package vfs

import (
	"os"
	"sync"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/server/block"
)

// ring does direct I/O that no thread waits for, by io_submit(2): a thread that
// sleeps for each operation costs several times what the operation does. There is
// one for all that was opened below a directory.
type ring struct {
	start sync.Once
	ctx   uintptr  // the kernel's aio_context_t; 0: it has none for us
	wake  *os.File // an eventfd, which the kernel adds to with each completion
	slots []slot

	// Of who reaps.
	events [64]ioEvent
	told   [64]block.Completion

	mu   sync.Mutex
	free *slot
	busy int // slots that are not free
}

// queue is operations of one file on their way to the kernel. Handing them over may have to wait, so a goroutine does that
// unless who submits may.
type queue struct {
	ring  *ring
	run   func()  // submit, as a value: starting it allocates nothing
	taken []*iocb // by who submits

	// Guarded by the ring's mu.
	posted     []*iocb
	submitting bool // a goroutine is submitting, or is about to
}

func newQueue(r *ring) *queue {
	q := &queue{ring: r}
	q.run = q.submit
	return q
}

// ringSize is how many operations can be under way. Those beyond are done by threads.
const ringSize = 512

// slot is one operation.
type slot struct {
	cb   iocb
	data []byte // so that it stays where it is
	done block.Completion
	next *slot
}

// iocb and ioEvent are the kernel's, for little-endian machines (linux/aio_abi.h).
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
	err = r.wake.SetReadDeadline(time.Time{}) // fails if the runtime cannot poll it, which would lose completions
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
	go r.reap()
}

// close ends the ring, of which nothing is under way.
func (r *ring) close() {
	r.start.Do(func() {}) // it is not opened any more
	if r.ctx != 0 {
		_ = r.wake.Close()
	}
}

// post takes note of an operation; false: nothing happened.
func (q *queue) post(opcode uint16, fd int, p []byte, off int64, c block.Completion) bool {
	r := q.ring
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
	s.data, s.done = p, c
	s.cb.opcode, s.cb.fd, s.cb.offset = opcode, uint32(fd), off
	s.cb.buf, s.cb.length = uint64(uintptr(unsafe.Pointer(&p[0]))), uint64(len(p))
	q.posted = append(q.posted, &s.cb)
	return true
}

// begin has what was posted handed over, by the caller if it may wait.
func (q *queue) begin(wait bool) {
	r := q.ring
	r.mu.Lock()
	idle := len(q.posted) > 0 && !q.submitting // else who submits takes all that comes meanwhile
	q.submitting = q.submitting || idle
	r.mu.Unlock()
	switch {
	case !idle:
	case wait:
		q.submit()
	default:
		go q.run()
	}
}

// submit hands over what is in the queue until nothing is. For an operation that is alone it waits: that costs less than being
// told of it.
func (q *queue) submit() {
	r := q.ring
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(q.posted) > 0 {
		q.posted, q.taken = q.taken[:0], q.posted
		if r.busy == 1 {
			s := &r.slots[q.taken[0].data]
			q.submitting = false // what comes meanwhile need not wait
			r.mu.Unlock()
			r.do(s)
			r.mu.Lock()
			return
		}
		r.mu.Unlock()
		for list := q.taken; len(list) > 0; {
			n, _, errno := unix.Syscall(unix.SYS_IO_SUBMIT, r.ctx, uintptr(len(list)), uintptr(unsafe.Pointer(&list[0])))
			if errno != 0 { // it is about the first
				r.finish(&r.slots[list[0].data], -1).Settle()
				n = 1
			}
			list = list[n:]
		}
		r.mu.Lock()
	}
	q.submitting = false
}

// do does an operation and waits for it.
func (r *ring) do(s *slot) {
	call := unix.Pwrite
	if s.cb.opcode == iocbRead {
		call = unix.Pread
	}
	n, _ := call(int(s.cb.fd), s.data, s.cb.offset) // after an error it is -1
	r.finish(s, int64(n)).Settle()
}

// finish takes a slot back and completes its operation, of which n bytes were done. The caller settles.
func (r *ring) finish(s *slot, n int64) block.Completion {
	r.mu.Lock()
	c, whole := s.done, n == int64(len(s.data))
	s.data, s.done = nil, nil
	s.next, r.free = r.free, s
	r.busy--
	r.mu.Unlock()
	if whole {
		c.Complete(nil)
	} else {
		c.Complete(ErrWouldBlock)
	}
	return c
}

// reap tells of what is done until the ring is closed.
func (r *ring) reap() {
	raw, err := r.wake.SyscallConn()
	if err == nil {
		// The eventfd is never read: the runtime's poller passes on each addition.
		_ = raw.Read(func(uintptr) bool { r.tell(); return false })
	}
	_, _, _ = unix.Syscall(unix.SYS_IO_DESTROY, r.ctx, 0, 0)
}

// tell tells of what is done by now.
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
