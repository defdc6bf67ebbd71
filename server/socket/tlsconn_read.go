package socket

import (
	"io"
	"os"

	"golang.org/x/sys/unix"
)

// tlsInput is the receiving half of a TLSConn.
type tlsInput struct {
	buf     *[batchSize]byte // nil while data and sealed are empty
	data    []byte           // decrypted in buf, and not yet returned
	sealed  []byte           // received into buf, and not yet decrypted
	failure error            // permanent

	wait bool                  // receive waits for the socket
	dry  bool                  // receive found the socket empty
	step func(fd uintptr) bool // receive, made once so that nothing is allocated
}

// Read implements io.Reader. It may overwrite all of p.
func (c *TLSConn) Read(p []byte) (int, error) { return c.read(p, true) }

// TryRead is a Read that returns 0 and nil instead of blocking. Only after that result may the
// caller wait for the socket to become readable.
func (c *TLSConn) TryRead(p []byte) (int, error) { return c.read(p, false) }

// Buffered returns the number of bytes, some still encrypted, that have left the socket and were
// not read yet. Only the reader may call it.
func (c *TLSConn) Buffered() int { return len(c.in.data) + len(c.in.sealed) }

func (c *TLSConn) read(p []byte, wait bool) (int, error) {
	in := &c.in
	defer in.release()
	for in.wait = wait; ; {
		if n := in.decrypt(c.records, p); n > 0 || len(p) == 0 {
			return n, nil
		}
		if in.failure != nil {
			return 0, in.failure
		}
		if err := c.raw.Read(in.step); err != nil || in.dry {
			return 0, err
		}
	}
}

// decrypt fills p from the complete records in the buffer. A record that fits is not copied.
func (in *tlsInput) decrypt(r records, p []byte) int {
	filled := in.take(p)
	for filled < len(p) && in.failure == nil {
		record := in.nextRecord()
		if record == nil {
			break
		}
		var n int
		if body := record[headerSize:]; len(body)-tagSize <= len(p)-filled {
			n, in.failure = r.open(p[filled:], record)
			filled += n
		} else {
			n, in.failure = r.open(body, record)
			in.data = body[:n]
			filled += in.take(p[filled:])
		}
	}
	return filled
}

func (in *tlsInput) take(p []byte) int {
	n := copy(p, in.data)
	in.data = in.data[n:]
	return n
}

// nextRecord consumes a record, or returns nil if none is complete.
func (in *tlsInput) nextRecord() (record []byte) {
	if len(in.sealed) < headerSize {
		return nil
	}
	switch size := recordSize(in.sealed); {
	case size > maxRecord:
		in.failure = errMalformed
	case size <= len(in.sealed):
		record, in.sealed = in.sealed[:size], in.sealed[size:]
	}
	return record
}

// receive reads the socket once. It returns false to be retried when the socket is ready.
func (in *tlsInput) receive(fd uintptr) bool {
	if in.buf == nil {
		in.buf = batches.Get().(*[batchSize]byte)
	}
	have := copy(in.buf[:], in.sealed)
	n, errno := read(int(fd), in.buf[have:])
	in.sealed, in.dry = in.buf[:have+max(n, 0)], errno == unix.EAGAIN
	switch {
	case in.dry:
		in.release()
		return !in.wait
	case n > 0 || errno == unix.EINTR:
	case errno != 0:
		in.failure = os.NewSyscallError("socket", errno)
	case have > 0:
		in.failure = io.ErrUnexpectedEOF
	default: // as in crypto/tls: the protocols above recognise a truncated message themselves
		in.failure = io.EOF
	}
	return true
}

// release returns the buffer if it is empty.
func (in *tlsInput) release() {
	if in.buf != nil && len(in.data) == 0 && len(in.sealed) == 0 {
		batches.Put(in.buf)
		in.buf, in.data, in.sealed = nil, nil, nil
	}
}
