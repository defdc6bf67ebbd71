package socket

import (
	"net"
	"sync"
	"sync/atomic"
)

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
