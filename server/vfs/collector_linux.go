package vfs

import (
	"errors"
	"os"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/loop"
)

// maxInLoop is the longest transfer whose result a loop delivers, in bytes. Checksums make a longer one
// slow. A loop delivers no failure either, because ending a disk's instance writes to the disk.
const maxInLoop = 64 << 10

// collector delivers the results of a ring's operations. Each operation wakes one collector, which takes
// all results that it finds.
type collector struct {
	ring *ring
	fd   int // an eventfd that the kernel increments for each result
	wake *os.File
	raw  syscall.RawConn
	seat loop.Seat

	events [64]ioEvent
	told   [64]block.Completion
}

// open creates the eventfd. Only with EFD_NONBLOCK does the runtime's poller watch it.
func (c *collector) open(r *ring, flags int) (err error) {
	if c.fd, err = unix.Eventfd(0, unix.EFD_CLOEXEC|flags); err != nil {
		return err
	}
	c.ring, c.wake = r, os.NewFile(uintptr(c.fd), "eventfd")
	if c.raw, err = c.wake.SyscallConn(); err == nil && flags&unix.EFD_NONBLOCK != 0 {
		err = c.wake.SetReadDeadline(time.Time{}) // fails if the poller does not, which would lose results
	}
	if err != nil {
		return errors.Join(err, c.wake.Close())
	}
	return nil
}

// collectorIn returns the collector of a loop, or the ring's own if the system lacks the resources. Called
// in a round of that loop, with mu held.
func (r *ring) collectorIn(l *loop.Loop) *collector {
	if c := r.collectors[l]; c != nil {
		return c
	}
	c := new(collector)
	if c.open(r, 0) != nil {
		return &r.own
	}
	if unix.SetNonblock(c.fd, true) != nil || c.seat.Join(l, c.raw, c) != nil {
		_ = c.wake.Close()
		return &r.own
	}
	r.collectors[l] = c
	return c
}

// reap is the goroutine of the ring's own collector. It ends the ring.
func (r *ring) reap() {
	// The eventfd is never read: the runtime's poller reports each increment.
	_ = r.own.raw.Read(func(uintptr) bool {
		for r.own.tell() {
		}
		return false
	})
	r.mu.Lock()
	collectors := r.collectors
	r.mu.Unlock()
	for _, c := range collectors {
		c.seat.Leave()
		_ = c.wake.Close()
	}
	_, _, _ = unix.Syscall(unix.SYS_IO_DESTROY, r.ctx, 0, 0)
}

// Turn implements loop.Member. Its calls of the eventfd fail only if there is no result.
func (c *collector) Turn(*loop.Round) bool {
	var count uint64
	_, _, _ = unix.RawSyscall(unix.SYS_READ, uintptr(c.fd), uintptr(unsafe.Pointer(&count)), unsafe.Sizeof(count))
	if c.tell() { // the next round takes the rest
		count = 1
		_, _, _ = unix.RawSyscall(unix.SYS_WRITE, uintptr(c.fd), uintptr(unsafe.Pointer(&count)), unsafe.Sizeof(count))
	}
	return true
}

// tell delivers a batch of results, and reports whether more may be available.
func (c *collector) tell() (more bool) {
	r := c.ring
	var now unix.Timespec
	n, _, errno := unix.RawSyscall6(unix.SYS_IO_GETEVENTS, r.ctx, 0, uintptr(len(c.events)), uintptr(unsafe.Pointer(&c.events)), uintptr(unsafe.Pointer(&now)), 0)
	if errno != 0 {
		return false
	}
	told := c.told[:0]
	for _, e := range c.events[:n] {
		s := &r.slots[e.data]
		if c == &r.own || e.result > 0 && e.result <= maxInLoop {
			told = append(told, r.finish(s, e.result))
			continue
		}
		r.mu.Lock() // only the kernel orders this after the slot's previous use
		s.outcome = e.result
		r.mu.Unlock()
		go s.deliver()
	}
	for _, done := range told {
		done.Settle()
	}
	clear(told)
	return int(n) == len(c.events)
}
