package nbd

import (
	"errors"
	"fmt"
	"net"
	"os"
	"syscall"
	"time"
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

// link is a connection's socket in the transmission phase, removed from the runtime's poller.
//
// The poller receives every event on its sockets, even if no goroutine waits. Each segment that a
// client sends or reads then wakes an idle thread, at the client's cost. A link is instead watched
// through gates, which are open only while a goroutine waits.
type link struct {
	fd      int
	in, out gate
}

// newLink duplicates a socket's descriptor. The socket stays in the runtime's poller until the
// original descriptor is closed.
func newLink(raw syscall.RawConn) (l *link, err error) {
	l = &link{fd: -1}
	cerr := raw.Control(func(fd uintptr) { l.fd, err = unix.FcntlInt(fd, unix.F_DUPFD_CLOEXEC, 0) })
	if err = errors.Join(cerr, err); err == nil {
		err = errors.Join(l.in.build(l.fd, unix.EPOLLIN), l.out.build(l.fd, unix.EPOLLOUT))
	}
	if err != nil {
		_ = l.Close()
		return nil, err
	}
	return l, nil
}

// SetReadDeadline interrupts waits on the in gate at t. Zero means no deadline.
func (l *link) SetReadDeadline(t time.Time) error { return l.in.file.SetReadDeadline(t) }

// SetWriteDeadline interrupts waits on the out gate at t. Zero means no deadline.
func (l *link) SetWriteDeadline(t time.Time) error { return l.out.file.SetReadDeadline(t) }

// Close closes the socket, which must not be in use.
func (l *link) Close() error {
	err := errors.Join(l.in.close(), l.out.close())
	if l.fd >= 0 {
		err = errors.Join(err, unix.Close(l.fd))
	}
	return err
}

// gate is an epoll instance for one socket, which is in it while the gate is open.
type gate struct {
	epoll
	socket int
	events uint32
	isOpen bool

	// State of the current pass.
	try     func(fd uintptr) bool
	err     error
	attempt func(uintptr) bool // made once, so that waiting allocates nothing
}

// build makes a gate that waits for events of a socket.
func (g *gate) build(socket int, events uint32) error {
	g.socket, g.events, g.attempt = socket, events, g.attempts
	return g.open()
}

// pass calls try until it returns true or the deadline expires. Between calls it waits for the
// socket to be ready; an already ready socket causes no wait.
func (g *gate) pass(try func(fd uintptr) bool) error {
	g.try, g.err = try, nil
	if err := g.raw.Read(g.attempt); err != nil {
		return err
	}
	return g.err
}

func (g *gate) attempts(uintptr) bool {
	if g.isOpen {
		g.set(unix.EPOLL_CTL_DEL)
	}
	if g.err == nil && !g.try(uintptr(g.socket)) {
		g.set(unix.EPOLL_CTL_ADD)
		return g.err != nil
	}
	return true
}

// set opens or closes the gate. It adds and removes the socket because EPOLL_CTL_MOD could leave a
// stale event in the instance, which would suppress the next notification.
func (g *gate) set(op int) {
	g.err = g.control(op, g.socket, g.events)
	g.isOpen = op == unix.EPOLL_CTL_ADD
}

// epoll is an epoll instance that is itself watched by the runtime's poller.
type epoll struct {
	fd   int
	file *os.File
	raw  syscall.RawConn
}

func (e *epoll) open() (err error) {
	if e.fd, err = unix.EpollCreate1(unix.EPOLL_CLOEXEC); err != nil {
		return os.NewSyscallError("epoll_create1", err)
	}
	if err = unix.SetNonblock(e.fd, true); err != nil {
		return errors.Join(os.NewSyscallError("fcntl", err), unix.Close(e.fd))
	}
	file := os.NewFile(uintptr(e.fd), "epoll")
	if e.raw, err = file.SyscallConn(); err == nil {
		err = file.SetReadDeadline(time.Time{}) // fails if the runtime's poller did not register the file
	}
	if err != nil {
		return errors.Join(err, file.Close())
	}
	e.file = file
	return nil
}

func (e *epoll) close() error {
	if e.file == nil {
		return nil
	}
	return e.file.Close()
}

// control adds or removes a socket.
func (e *epoll) control(op, socket int, events uint32) error {
	return os.NewSyscallError("epoll_ctl", unix.EpollCtl(e.fd, op, socket, &unix.EpollEvent{Events: events, Fd: int32(socket)}))
}
