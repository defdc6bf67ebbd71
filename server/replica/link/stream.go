package link

import (
	"io"
	"net"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
)

const (
	// chunkSize is the size of a read or write buffer, in bytes.
	chunkSize = 256 << 10
	// smallSize is the longest payload that is copied into a batch, in bytes.
	smallSize = 32 << 10
)

// input reads frames. It belongs to one goroutine.
type input struct {
	conn    net.Conn
	secured *socket.TLSConn // conn, if it uses TLS
	pools   *buffer.Pools
	count   *atomic.Uint64 // bytes received
	// wait is called before every socket read, which may block, to flush finished work. After an
	// error the input may belong to another goroutine.
	wait func() error
	// heard is set whenever something was received.
	heard atomic.Bool
	// peer counts the reads of all connections to the same server; nil on the server's side.
	peer *atomic.Uint64

	// data points to first, or to buf while more space is needed. An idle connection holds no buf.
	first [firstSize]byte
	buf   *buffer.Buffer
	data  []byte
	r, w  int // data[r:w] is received and not consumed
}

// firstSize is the size of the first read on an idle connection: one 4 KiB write request, plus one
// byte to detect further input.
const firstSize = requestSize + 4<<10 + 1

// use sets the stream to read from.
func (in *input) use(stream net.Conn) {
	in.conn = stream
	in.secured, _ = stream.(*socket.TLSConn)
}

// drained reports whether everything that has left the socket was consumed.
func (in *input) drained() bool {
	return in.r == in.w && (in.secured == nil || in.secured.Buffered() == 0)
}

// rest releases the buffer if it is empty. It is called between frames.
func (in *input) rest() {
	if in.r == in.w {
		in.close()
	}
}

func (in *input) close() {
	in.pools.Put(in.buf)
	in.buf, in.data, in.r, in.w = nil, in.first[:], 0, 0
}

// peek returns the next n bytes, n ≤ chunkSize, without consuming them. They are valid until the
// next peek, full or rest.
func (in *input) peek(n int) ([]byte, error) {
	for in.w-in.r < n {
		if err := in.fill(n); err != nil {
			return nil, err
		}
	}
	return in.data[in.r : in.r+n], nil
}

// skip consumes n bytes that were peeked at.
func (in *input) skip(n int) { in.r += n }

// fill reads towards need buffered bytes. It reads ahead only on a plain socket: a TLSConn batches
// the system calls itself, so reading ahead would only add a copy.
func (in *input) fill(need int) error {
	rest, ahead := in.data[in.r:in.w], in.secured == nil
	if in.buf == nil && (need >= firstSize || ahead && len(rest) > 0) {
		in.buf = in.pools.Get(chunkSize)
		in.data = in.buf.Data
	}
	in.r, in.w = 0, copy(in.data, rest)
	space := in.data[in.w:]
	if !ahead {
		space = in.data[in.w:need]
	}
	n, err := in.read(space)
	if err != nil {
		return err
	}
	if in.w += n; n == firstSize && in.buf == nil { // read the rest into the same batch
		return in.fill(need)
	}
	return nil
}

// full fills p, first from the buffer and then directly from the socket. It returns sum extended by
// p, and computes it piece by piece while the data is in the CPU cache.
func (in *input) full(sum uint32, p []byte) (uint32, error) {
	n := copy(p, in.data[in.r:in.w])
	in.r += n
	for {
		sum = in.extend(sum, p[:n])
		if p = p[n:]; len(p) == 0 {
			return sum, nil
		}
		var err error
		if n, err = in.read(p[:min(len(p), chunkSize)]); err != nil {
			return 0, err
		}
	}
}

// extend adds p to a payload's checksum. TLS has already verified its payloads.
func (in *input) extend(sum uint32, p []byte) uint32 {
	if in.secured != nil {
		return 0
	}
	return crc32c.Update(sum, p)
}

// damaged compares a result of extend with the checksum in a header.
func (in *input) damaged(sum, want uint32) bool { return sum != want && in.secured == nil }

// read reads at least one byte, or fails.
func (in *input) read(p []byte) (n int, err error) {
	if in.secured != nil {
		n = in.secured.ReadBuffered(p)
	}
	if n == 0 {
		if err = in.wait(); err != nil {
			return 0, err
		}
		n, err = in.conn.Read(p)
	}
	if n > 0 {
		in.heard.Store(true)
		if in.peer != nil {
			in.peer.Add(1)
		}
		in.count.Add(uint64(n))
		return n, nil
	}
	if err == nil {
		err = io.ErrNoProgress
	}
	return 0, err
}

// output batches frames for one write. It copies headers and small payloads, and references large
// payloads. It belongs to one goroutine.
type output struct {
	pools *buffer.Pools
	count *atomic.Uint64 // bytes sent

	chunk  *buffer.Buffer // nil while the output is empty
	used   int            // bytes of chunk in use
	queued int            // bytes of chunk already added to pieces, or sent
	pieces net.Buffers
	rest   net.Buffers // the unsent part of pieces, during send
	refers int         // bytes of referenced payloads
}

func (o *output) empty() bool { return o.used == 0 }

// free returns the remaining buffer space, in bytes.
func (o *output) free() int { return chunkSize - o.used }

// grow returns the next n bytes to be written into, n ≤ free.
func (o *output) grow(n int) []byte {
	if o.chunk == nil {
		o.chunk = o.pools.Get(chunkSize)
	}
	o.used += n
	return o.chunk.Data[o.used-n : o.used]
}

// refer appends p by reference. p must not change until send returns.
func (o *output) refer(p []byte) {
	o.pieces = append(o.pieces, o.chunk.Data[o.queued:o.used], p)
	o.queued = o.used
	o.refers += len(p)
}

// send writes the output and empties it, even on error.
func (o *output) send(conn net.Conn) error {
	if o.empty() {
		return nil
	}
	var err error
	if len(o.pieces) == 0 {
		_, err = conn.Write(o.chunk.Data[o.queued:o.used])
	} else {
		if o.queued < o.used {
			o.pieces = append(o.pieces, o.chunk.Data[o.queued:o.used])
		}
		o.rest = o.pieces
		err = socket.WriteBuffers(conn, &o.rest)
	}
	o.count.Add(uint64(o.used + o.refers))
	o.reset()
	return err
}

// trySend is a non-blocking send. If it returns false, send must write the remainder.
func (o *output) trySend(conn net.Conn) bool {
	if len(o.pieces) > 0 {
		return false
	}
	switch c := conn.(type) {
	case *socket.Conn:
		o.queued += c.TryWrite(o.chunk.Data[o.queued:o.used])
	case *socket.TLSConn:
		o.queued += c.TryWrite(o.chunk.Data[o.queued:o.used])
	}
	if o.queued < o.used {
		return false
	}
	o.count.Add(uint64(o.used))
	o.reset()
	return true
}

// reset discards the output.
func (o *output) reset() {
	o.pools.Put(o.chunk)
	clear(o.pieces)
	o.chunk, o.used, o.queued, o.pieces, o.rest, o.refers = nil, 0, 0, o.pieces[:0], nil, 0
}
