package vfs

import (
	"runtime"
	"sync/atomic"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// This file has the system calls that always wait for the device.
//
// An ordinary call keeps its Go processor until the runtime has seen it blocked twice, and the
// runtime may look only every 10 ms. Calls of a few milliseconds would then hold all processors: the
// server would neither read the network nor start the syncs that could share a flush.

// The runtime keeps these two available to other packages; see go.dev/issue/67401.
//
//go:linkname entersyscallblock runtime.entersyscallblock
func entersyscallblock()

//go:linkname exitsyscall runtime.exitsyscall
func exitsyscall()

// kept says that a call is keeping its processor. One at a time may, if there are others, because
// passing it on would slow a lone request on a fast disk by a tenth.
var (
	kept    atomic.Bool
	mayKeep = runtime.GOMAXPROCS(0) > 1
)

// waitingCall makes a system call that waits for the device.
func waitingCall(trap uintptr, fd int, p unsafe.Pointer, length int, off int64) (uintptr, syscall.Errno) {
	if !mayKeep || !kept.CompareAndSwap(false, true) {
		return yieldingCall(trap, fd, p, length, off)
	}
	defer kept.Store(false)
	n, _, errno := syscall.Syscall6(trap, uintptr(fd), uintptr(p), uintptr(length), uintptr(off), 0, 0)
	return n, errno
}

// yieldingCall first passes the processor to other goroutines. The stack must not grow between the
// two calls of the runtime.
//
//go:nosplit
//go:norace
func yieldingCall(trap uintptr, fd int, p unsafe.Pointer, length int, off int64) (uintptr, syscall.Errno) {
	entersyscallblock()
	n, _, errno := syscall.RawSyscall6(trap, uintptr(fd), uintptr(p), uintptr(length), uintptr(off), 0, 0)
	exitsyscall()
	return n, errno
}

// transfer is a pread or a pwrite.
type transfer func(fd int, p []byte, off int64) (int, error)

func readDirect(fd int, p []byte, off int64) (int, error) {
	return transferDirect(unix.SYS_PREAD64, fd, p, off)
}

func writeDirect(fd int, p []byte, off int64) (int, error) {
	return transferDirect(unix.SYS_PWRITE64, fd, p, off)
}

func transferDirect(trap uintptr, fd int, p []byte, off int64) (int, error) {
	n, errno := waitingCall(trap, fd, unsafe.Pointer(unsafe.SliceData(p)), len(p), off)
	if runtime.KeepAlive(p); errno != 0 {
		return -1, errno
	}
	return int(n), nil
}

// flush executes SYS_FSYNC or SYS_FDATASYNC.
func flush(trap uintptr, fd int) error {
	return retry(func() error {
		if _, errno := waitingCall(trap, fd, nil, 0, 0); errno != 0 {
			return errno
		}
		return nil
	})
}
