package socket

import (
	"errors"
	"io"
	"os"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// tlsInput is the receiving half of a TLSConn.
type tlsInput struct {
	buf     *batch       // nil while sealed is empty
	sealed  []byte       // in buf or partial: received, and not yet given to the session
	partial []byte       // holds an incomplete record during a wait
	held    int          // at most this many decrypted bytes wait in the session; exact without padding
	total   atomic.Int64 // bytes received
	failure error        // permanent

	wait bool                  // receive waits for the socket
	dry  bool                  // receive found the socket empty
	step func(fd uintptr) bool // receive, made once so that nothing is allocated
}

// Read implements io.Reader.
func (c *TLSConn) Read(p []byte) (int, error) { return c.read(p, true) }

// TryRead is a Read that returns 0 and nil instead of blocking. Only after that result may the
// caller wait for the socket to become readable. With an empty p, it only reports an error that
// followed the data of the previous call.
func (c *TLSConn) TryRead(p []byte) (int, error) { return c.read(p, false) }

// ReadBuffered is a TryRead without a system call. It leaves an error to the next Read.
func (c *TLSConn) ReadBuffered(p []byte) int {
	defer c.in.release()
	return c.decrypt(p)
}

// Buffered returns the number of bytes, some still encrypted, that have left the socket and were
// not read yet. Only the reader may call it.
func (c *TLSConn) Buffered() int { return c.in.held + len(c.in.sealed) }

func (c *TLSConn) read(p []byte, wait bool) (int, error) {
	in := &c.in
	defer in.release()
	for in.wait = wait; ; {
		if n := c.decrypt(p); n > 0 {
			return n, nil
		}
		if in.failure != nil || len(p) == 0 {
			return 0, in.failure
		}
		if err := c.raw.Read(in.step); err != nil || in.dry {
			return 0, err
		}
	}
}

// decrypt fills p from the complete records in the buffer. The session gets one record at a time,
// which keeps its own buffer small and in the processor's cache.
func (c *TLSConn) decrypt(p []byte) (filled int) {
	in := &c.in
	for filled < len(p) && in.failure == nil {
		if in.held <= 0 {
			if c.wire.input = in.nextRecord(); c.wire.input == nil {
				break
			}
			in.held = len(c.wire.input) - minOverhead
		}
		n, err := c.session.Read(p[filled:])
		filled, in.held, c.wire.input = filled+n, in.held-n, nil
		if err != nil {
			in.held = 0
		}
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			in.failure = err
		}
	}
	return filled
}

// nextRecord consumes a record, or returns nil if none is complete.
func (in *tlsInput) nextRecord() (record []byte) {
	if len(in.sealed) >= headerSize {
		if size := min(recordSize(in.sealed), maxRecord); size <= len(in.sealed) { // the session rejects a longer one
			record, in.sealed = in.sealed[:size], in.sealed[size:]
		}
	}
	return record
}

// receive reads the socket once. It returns false to be retried when the socket is ready.
func (in *tlsInput) receive(fd uintptr) bool {
	if in.buf == nil {
		in.buf = batches.Get().(*batch)
	}
	buf := in.buf.ciphertext[:]
	have := copy(buf, in.sealed)
	n, errno := read(int(fd), buf[have:])
	in.sealed, in.dry = buf[:have+max(n, 0)], errno == unix.EAGAIN
	switch {
	case in.dry:
		if in.wait {
			in.shelve()
		}
		return !in.wait
	case n > 0:
		in.total.Add(int64(n))
	case errno == unix.EINTR:
	case errno != 0:
		in.failure = os.NewSyscallError("socket", errno)
	case have > 0:
		in.failure = io.ErrUnexpectedEOF
	default: // as in crypto/tls: the protocols above recognise a truncated message themselves
		in.failure = io.EOF
	}
	return true
}

// shelve returns the buffer before a wait, so that a peer cannot pin it by stalling within a record.
func (in *tlsInput) shelve() {
	in.partial = append(in.partial[:0], in.sealed...)
	batches.Put(in.buf)
	in.buf, in.sealed = nil, in.partial
}

// release returns the buffer if it is empty.
func (in *tlsInput) release() {
	if in.buf != nil && len(in.sealed) == 0 {
		batches.Put(in.buf)
		in.buf, in.sealed = nil, nil
	}
}
