package link

import (
	"net"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/socket"
)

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
