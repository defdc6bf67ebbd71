package socket

import (
	"crypto/tls"
	"errors"
	"io"
	"math"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	batchRecords = 9 // per system call: 128 KiB of data, and its headers
	batchSize    = batchRecords * maxRecord
)

// batch is the memory of a transfer in one direction.
type batch struct {
	ciphertext [batchSize]byte
	content    [maxContent]byte // gathers short pieces into one record
}

// batches lends memory to the connections that are transferring data. It carries no state.
var batches = sync.Pool{New: func() any { return new(batch) }}

// TLSConn buffers an established tls.Conn, to transfer many records per system call and to work
// without blocking. It supports one reader and one writer at a time. A read may be repeated after a
// timeout, but a write may not.
type TLSConn struct {
	net.Conn // the socket, which carries ciphertext

	raw                 syscall.RawConn
	session             *tls.Conn
	wire                wire
	state               *tls.ConnectionState
	sendKey, receiveKey TrafficKey // of an outgoing connection
	maxUsage            int64
	unwatch             func()
	in                  tlsInput
	out                 tlsOutput
}

func newTLSConn(conn net.Conn, raw syscall.RawConn, session *tls.Conn) *TLSConn {
	c := &TLSConn{
		Conn: conn, raw: raw, session: session, wire: wire{Conn: conn}, state: new(session.ConnectionState()),
		maxUsage: math.MaxInt64, unwatch: func() {},
	}
	c.in.step = c.in.receive
	c.out.transfer = transfer{call: write, all: true, limit: batchSize}
	c.out.step = c.out.try
	return c
}

// State returns the result of the handshake, always as the same pointer.
func (c *TLSConn) State() *tls.ConnectionState { return c.state }

// Usage returns the bytes of ciphertext in the busier direction. Any goroutine may call it.
func (c *TLSConn) Usage() int64 { return max(c.in.total.Load(), c.out.total.Load()) }

// Rebind makes the connection use a duplicate of its socket. No other call may be in progress.
func (c *TLSConn) Rebind(raw syscall.RawConn) { c.raw = raw }

// Detach gives up an outgoing connection and leaves its socket open. It returns the initial keys.
// If the connection was neither read nor written, the kernel can continue with sequence number 0.
func (c *TLSConn) Detach() (send, receive TrafficKey) {
	c.unwatch()
	c.in.failure, c.out.failure = net.ErrClosed, net.ErrClosed
	return c.sendKey, c.receiveKey
}

// CloseWrite tells the peer that no more data follows.
func (c *TLSConn) CloseWrite() error {
	c.out.mu.Lock()
	defer c.out.mu.Unlock()
	return c.sendEnd(true)
}

// Close closes the socket, and never waits for the peer. Any goroutine may call it.
func (c *TLSConn) Close() error {
	if c.out.mu.TryLock() {
		_ = c.sendEnd(false)
		c.out.mu.Unlock()
	}
	defer c.unwatch()
	return c.Conn.Close()
}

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

// tlsOutput is the sending half of a TLSConn.
type tlsOutput struct {
	mu sync.Mutex // excludes Close from a write
	transfer
	buf     *batch       // nil between batches
	unsent  []byte       // the rest of the current batch
	content int          // bytes of data in the whole current batch; not yet reported as written
	total   atomic.Int64 // bytes encrypted
	failure error        // permanent
}

// Write implements io.Writer.
func (c *TLSConn) Write(p []byte) (int, error) { return c.write([][]byte{p}, true) }

// WriteBuffers writes the pieces as one stream of full records. It does not modify them.
func (c *TLSConn) WriteBuffers(pieces [][]byte) (int, error) { return c.write(pieces, true) }

// WriteBuffers writes pieces to a plain or TLS connection with as few system calls as possible. It
// may modify the list.
func WriteBuffers(conn net.Conn, pieces *net.Buffers) (err error) {
	if secured, ok := conn.(*TLSConn); ok {
		_, err = secured.WriteBuffers(*pieces)
	} else {
		_, err = pieces.WriteTo(conn)
	}
	return err
}

// TryWrite is TryWriteBuffers for one piece. It leaves an error to the next Write.
func (c *TLSConn) TryWrite(p []byte) int {
	n, _ := c.write([][]byte{p}, false)
	return n
}

// TryWriteBuffers writes as much as it can without blocking. The next write must begin with all of
// the rest, because a part of it is already encrypted.
func (c *TLSConn) TryWriteBuffers(pieces [][]byte) (int, error) { return c.write(pieces, false) }

func (c *TLSConn) write(pieces [][]byte, wait bool) (written int, err error) {
	out := &c.out
	out.mu.Lock()
	defer out.mu.Unlock()
	source := gather{rest: pieces}
	source.skip(out.content)
	for c.flush(wait) {
		written, out.content = written+out.content, 0
		if source.empty() {
			break
		}
		c.encrypt(&source)
	}
	return written, out.failure
}

// encrypt makes the next batch.
func (c *TLSConn) encrypt(source *gather) {
	out := &c.out
	if c.Usage() >= c.maxUsage {
		out.failure = errKeyWorn
		return
	}
	out.buf = batches.Get().(*batch)
	c.wire.collectIn(out.buf.ciphertext[:])
	for i := 0; i < batchRecords && !source.empty() && out.failure == nil; i++ {
		var n int
		n, out.failure = c.session.Write(source.next(out.buf.content[:]))
		out.content += n
	}
	out.unsent = c.wire.take()
	out.total.Add(int64(len(out.unsent)))
}

// flush sends the current batch, and reports whether it is done.
func (c *TLSConn) flush(wait bool) bool {
	out := &c.out
	if len(out.unsent) > 0 && out.failure == nil {
		var n int
		n, out.failure = out.send(c.raw, out.unsent, wait)
		out.unsent = out.unsent[n:]
	}
	if len(out.unsent) > 0 || out.failure != nil {
		return false
	}
	if out.buf != nil {
		batches.Put(out.buf)
		out.buf, out.unsent = nil, nil
	}
	return true
}

// sendEnd sends the closing alert. Called with mu held.
func (c *TLSConn) sendEnd(wait bool) error {
	out := &c.out
	if c.flush(wait) {
		out.failure = c.session.CloseWrite()
		out.unsent = c.wire.take()
		c.flush(wait)
	}
	err := out.failure
	out.failure = net.ErrClosed
	return err
}

// gather reads a list of pieces without modifying it.
type gather struct {
	rest   [][]byte
	offset int // within rest[0]
}

func (g *gather) empty() bool { return len(g.rest) == 0 }

func (g *gather) skip(n int) {
	for g.offset += n; !g.empty() && g.offset >= len(g.rest[0]); g.rest = g.rest[1:] {
		g.offset -= len(g.rest[0])
	}
}

// next consumes up to len(p) bytes. It copies them to p only if they span several pieces.
func (g *gather) next(p []byte) []byte {
	if piece := g.rest[0][g.offset:]; len(piece) >= len(p) || len(g.rest) == 1 {
		piece = piece[:min(len(piece), len(p))]
		g.skip(len(piece))
		return piece
	}
	filled := 0
	for filled < len(p) && !g.empty() {
		n := copy(p[filled:], g.rest[0][g.offset:])
		g.skip(n)
		filled += n
	}
	return p[:filled]
}
