package socket

import (
	"io"
	"net"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// Conn is a TCP connection that reads and writes without notifying Go's scheduler. Its socket is
// non-blocking, so each system call is a short copy, and the notification would be a large part of
// the cost. It supports one reader and one writer at a time.
type Conn struct {
	*net.TCPConn
	raw     syscall.RawConn
	in, out transfer
}

// transfer is one Read or Write.
type transfer struct {
	call  func(fd int, p []byte) (int, syscall.Errno)
	limit int    // bytes per call
	p     []byte // the remaining bytes
	all   bool   // continue until p is empty
	wait  bool   // wait for the socket to become ready
	err   error
	step  func(fd uintptr) bool // made once, so that nothing is allocated
}

// rawLimit bounds the bytes per raw system call, because the garbage collector must wait for it.
const rawLimit = 64 << 10

// NewConn takes over a connection.
func NewConn(tcp *net.TCPConn) (*Conn, error) {
	raw, err := tcp.SyscallConn()
	if err != nil {
		return nil, err
	}
	c := &Conn{TCPConn: tcp, raw: raw, in: transfer{call: read, limit: rawLimit, wait: true}, out: transfer{call: write, limit: rawLimit, all: true}}
	c.in.step, c.out.step = c.in.try, c.out.try
	return c, nil
}

// Read implements io.Reader.
func (c *Conn) Read(p []byte) (int, error) {
	c.in.p, c.in.err = p, nil
	n, err := c.in.outcome(p, c.raw.Read(c.in.step))
	if n == 0 && err == nil && len(p) > 0 {
		err = io.EOF
	}
	return n, err
}

// Write implements io.Writer.
func (c *Conn) Write(p []byte) (int, error) { return c.out.send(c.raw, p, true) }

// TryWrite writes as much as it can without blocking. The caller passes the rest to Write, which
// also reports any error.
func (c *Conn) TryWrite(p []byte) int {
	n, _ := c.out.send(c.raw, p, false)
	return n
}

func (t *transfer) send(raw syscall.RawConn, p []byte, wait bool) (int, error) {
	t.p, t.err, t.wait = p, nil, wait
	return t.outcome(p, raw.Write(t.step))
}

// outcome ends a transfer of p and returns its result. err is the error from polling the socket.
func (t *transfer) outcome(p []byte, err error) (int, error) {
	if err == nil {
		err = t.err
	}
	n := len(p) - len(t.p)
	t.p = nil
	return n, err
}

// try transfers data without blocking. It returns false to be retried when the socket is ready.
func (t *transfer) try(fd uintptr) bool {
	for len(t.p) > 0 {
		p := t.p[:min(len(t.p), t.limit)]
		n, errno := t.call(int(fd), p)
		switch errno {
		case 0:
			t.p = t.p[n:]
			if !t.all {
				return true
			}
		case unix.EINTR:
		case unix.EAGAIN:
			return !t.wait
		default:
			t.err = os.NewSyscallError("socket", errno)
			return true
		}
	}
	return true
}
