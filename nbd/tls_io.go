package nbd

import (
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// This file carries the transmission phase over TLS. The reader and the sender call it in
// place of readv and writev, and it reports EAGAIN as they do, so that waiting and batching stay the same.

// farewellTime bounds the wait for the client's end of stream after DISC.
const farewellTime = time.Second

// rawSocket is a link's descriptor as the syscall.RawConn of the TLS layer. It never waits, because
// the reader and the sender do so at their gates.
type rawSocket int

func (s rawSocket) Control(f func(fd uintptr)) error {
	f(uintptr(s))
	return nil
}

func (s rawSocket) Read(try func(fd uintptr) bool) error  { return s.once(try) }
func (s rawSocket) Write(try func(fd uintptr) bool) error { return s.once(try) }

func (s rawSocket) once(try func(fd uintptr) bool) error {
	if !try(uintptr(s)) {
		return unix.EAGAIN
	}
	return nil
}

// readTLS decrypts into dst, and then into in.
func (c *conn) readTLS(dst, in []byte) (int, error) {
	if len(dst) == 0 {
		dst, in = in, nil
	}
	n, err := c.secured.TryRead(dst)
	switch {
	case n == 0 && err == nil:
		return 0, unix.EAGAIN
	case n == 0:
		return 0, err
	case n == len(dst) && len(in) > 0 && c.secured.Buffered() > 0:
		more, _ := c.secured.TryRead(in) // the next read repeats an error
		n += more
	}
	return n, nil
}

// writeTLS encrypts the sender's remaining pieces into shared records, and sends as many as the
// socket accepts.
func (c *conn) writeTLS() (uint64, error) {
	s := &c.sender
	s.plaintext = s.plaintext[:0]
	for _, p := range s.pieces[s.sent:] {
		s.plaintext = append(s.plaintext, unsafe.Slice(p.Base, p.Len))
	}
	n, err := c.secured.TryWriteBuffers(s.plaintext)
	clear(s.plaintext)
	if n == 0 && err == nil {
		err = unix.EAGAIN
	}
	return uint64(n), err
}

// heldByTLS returns an upper bound of the bytes that have left the socket but not the TLS layer.
func (c *conn) heldByTLS() int {
	if c.secured == nil {
		return 0
	}
	return c.secured.Buffered()
}

// tlsEnded reports whether an alert or a bad record followed the data of the last read. The socket
// will not become readable for it again.
func (c *conn) tlsEnded() bool {
	if c.secured == nil {
		return false
	}
	_, err := c.secured.TryRead(nil)
	return err != nil
}

// endTLS closes the TLS session after DISC. It awaits the client's own closing alert, which a closed
// socket would answer with a reset that discards unsent replies.
func (c *conn) endTLS() {
	_ = c.secured.CloseWrite()
	_ = unix.Shutdown(c.link.fd, unix.SHUT_WR)
	_ = c.link.SetReadDeadline(time.Now().Add(farewellTime))
	_ = c.link.in.pass(func(uintptr) bool {
		n, err := c.secured.TryRead(make([]byte, 1))
		return n > 0 || err != nil
	})
}
