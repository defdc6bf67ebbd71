package nbd

import (
	"fmt"
	"net"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/socket"
)

// sendBuffer is the send buffer size for UNIX sockets, whose default is smaller than one batch of
// replies. TCP tunes its buffer automatically.
const sendBuffer = 1 << 20

// prepareSocket sets the options of a served connection.
func prepareSocket(nc net.Conn) (syscall.RawConn, error) {
	switch s := nc.(type) {
	case *net.TCPConn:
		if err := socket.Prepare(s); err != nil {
			return nil, err
		}
		return s.SyscallConn()
	case *net.UnixConn:
		if setSendBuffer(s, unix.SO_SNDBUFFORCE) != nil {
			if err := setSendBuffer(s, unix.SO_SNDBUF); err != nil { // as much as the system allows
				return nil, err
			}
		}
		return s.SyscallConn()
	}
	return nil, fmt.Errorf("a connection of type %T is neither TCP nor UNIX", nc)
}

func setSendBuffer(conn *net.UnixConn, option int) error {
	return socket.Control(conn, func(fd int) error { return unix.SetsockoptInt(fd, unix.SOL_SOCKET, option, sendBuffer) })
}

// waitingBytes returns the number of unread bytes in the socket's receive buffer.
func waitingBytes(fd int) int {
	n, _ := unix.IoctlGetInt(fd, unix.TIOCINQ)
	return n
}

// hungUp reports whether the peer has closed its side or the connection broke.
func hungUp(fd uintptr) bool { return polled(fd, unix.POLLRDHUP) }

// polled reports whether a socket has one of the events, or the connection broke.
func polled(fd uintptr, events int16) bool {
	p := []unix.PollFd{{Fd: int32(fd), Events: events}}
	n, err := unix.Poll(p, 0)
	return err == nil && n > 0
}

// read, readv and writev are the system calls of the request path, without the standard library's
// error wrapping. The sockets are non-blocking, so a call is only a copy. Short copies use
// RawSyscall to avoid the cost of releasing the processor to Go's scheduler.
func read(fd uintptr, p []byte) (int, error) {
	n, _, errno := syscall.RawSyscall(syscall.SYS_READ, fd, uintptr(unsafe.Pointer(unsafe.SliceData(p))), uintptr(len(p)))
	return int(n), failure(errno)
}

// readv fills one piece after the other.
func readv(fd uintptr, pieces []unix.Iovec) (int, error) {
	n, _, errno := syscall.RawSyscall(syscall.SYS_READV, fd, uintptr(unsafe.Pointer(unsafe.SliceData(pieces))), uintptr(len(pieces)))
	return int(n), failure(errno)
}

// rawLimit is the largest write, in bytes, that uses RawSyscall.
const rawLimit = 64 << 10

// writev writes pieces, using write(2) if there is only one.
func writev(fd uintptr, pieces []unix.Iovec) (uint64, error) {
	call, data, count := uintptr(syscall.SYS_WRITEV), unsafe.Pointer(&pieces[0]), uintptr(len(pieces))
	if len(pieces) == 1 {
		call, data, count = syscall.SYS_WRITE, unsafe.Pointer(pieces[0].Base), uintptr(pieces[0].Len)
	}
	var size uint64
	for _, p := range pieces {
		size += p.Len
	}
	var n uintptr
	var errno syscall.Errno
	if size <= rawLimit {
		n, _, errno = syscall.RawSyscall(call, fd, uintptr(data), count)
	} else {
		n, _, errno = syscall.Syscall(call, fd, uintptr(data), count)
	}
	return uint64(n), failure(errno)
}

// failure returns a system call's error, or nil.
func failure(errno syscall.Errno) error {
	if errno == 0 {
		return nil
	}
	return errno
}
