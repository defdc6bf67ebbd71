package nbd

import (
	"cmp"
	"errors"
	"fmt"
	"time"
	"unsafe"

	"github.com/pojntfx/go-nbd/pkg/protocol"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	maxPieces    = 256     // per writev
	maxSendBytes = 1 << 20 // per writev; its memory is freed only when all of it is sent
	maxRounds    = 4       // send rounds before the writer takes over
)

// sender is the state owned by the goroutine with the sender role: the replies laid out for one
// writev, and the progress of sending them.
type sender struct {
	pieces []unix.Iovec
	sent   int            // pieces[:sent] have been sent
	arena  *buffer.Buffer // the arena of the last piece, or nil
	reqs   *request       // the requests that own the pieces, linked by next

	plaintext [][]byte // scratch space of writeTLS

	writable func(fd uintptr) bool
	wait     bool // writable blocks until the socket accepts data
	err      error
}

func (s *sender) done() bool { return s.sent == len(s.pieces) }

// add appends p, merging it with the last piece if they are adjacent in arena a.
func (s *sender) add(p []byte, a *buffer.Buffer) {
	base := unsafe.SliceData(p)
	if n := len(s.pieces); n > 0 && a != nil && a == s.arena {
		last := &s.pieces[n-1]
		if uintptr(unsafe.Pointer(last.Base))+uintptr(last.Len) == uintptr(unsafe.Pointer(base)) {
			last.Len += uint64(len(p))
			return
		}
	}
	s.arena = a
	s.pieces = append(s.pieces, unix.Iovec{Base: base, Len: uint64(len(p))})
}

// flush ends gathering and tries to send. It returns the time.
func (c *conn) flush() time.Duration {
	now := c.srv.now()
	c.reader.unsent = false
	c.mu.Lock()
	defer c.mu.Unlock()
	c.gathering = false
	c.trySend(now)
	return now
}

// trySend sends finished replies without blocking. Called with mu held, which it releases while
// sending.
func (c *conn) trySend(now time.Duration) {
	for round := 0; c.first != nil && !c.sending; round++ {
		if round == maxRounds || c.srv.cfg.Fault.Armed(faultpoint.NBDReply, c.volume) { // a delayed reply must not delay others
			c.wakeWriter()
			break
		}
		c.sending = true
		c.layOut(now)
		c.mu.Unlock()
		done := c.send(false)
		c.mu.Lock()
		if !done {
			c.wake <- struct{}{} // the role goes to the writer
			break
		}
		c.sent()
		c.sending = false
	}
}

// write is the writer goroutine.
func (c *conn) write() {
	defer close(c.writerDone)
	for range c.wake {
		c.sendAll()
	}
}

// sendAll holds the sender role until the queue is empty.
func (c *conn) sendAll() {
	for {
		if !c.sender.done() {
			if c.srv.cfg.Fault.Hit(faultpoint.NBDReply, c.volume) != nil {
				c.abort(errFault)
			}
			if !c.send(false) {
				c.sendWaiting()
			}
		}
		c.mu.Lock()
		c.sent()
		if c.first == nil {
			c.sending = false
			c.mu.Unlock()
			return
		}
		c.layOut(c.srv.now())
		c.mu.Unlock()
	}
}

// sendWaiting sends the remaining pieces. It gives up only if the client reads nothing for
// StallTimeout, or the budget evicts it.
func (c *conn) sendWaiting() {
	defer c.writeDeadline(time.Time{})
	defer c.memory.Sending.End()
	for {
		c.memory.Sending.Begin()
		c.writeDeadline(time.Now().Add(c.srv.cfg.StallTimeout))
		if c.send(true) {
			return
		}
	}
}

// writeDeadline sets the write deadline, unless a closing connection has set its final one.
func (c *conn) writeDeadline(t time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.dead && !c.draining {
		_ = c.wait.SetWriteDeadline(t)
	}
}

// send writes as much as the socket accepts. With wait, it blocks until it makes progress. It
// returns true if everything is sent or the connection is closing.
func (c *conn) send(wait bool) bool {
	s := &c.sender
	s.wait, s.err = wait, nil
	err := c.link.out.pass(s.writable)
	if err = cmp.Or(err, s.err); err != nil {
		c.abort(fmt.Errorf("nbd: send replies: %w", err))
		return true
	}
	return s.done()
}

// writable writes until everything is sent or the socket is full. It returns false to be called
// again when the socket is ready.
func (c *conn) writable(fd uintptr) bool {
	s := &c.sender
	for !s.done() {
		n, err := c.writeOnce(fd)
		switch {
		case err == nil:
			s.advance(n)
			s.wait = false // the wait was only for some progress
		case errors.Is(err, unix.EINTR):
		case errors.Is(err, unix.EAGAIN):
			return !s.wait
		default:
			s.err = err
			return true
		}
	}
	return true
}

func (c *conn) writeOnce(fd uintptr) (uint64, error) {
	if c.usesTLS() {
		return c.writeTLS()
	}
	return writev(fd, c.sender.pieces[c.sender.sent:])
}

// advance notes that n bytes more are sent.
func (s *sender) advance(n uint64) {
	for n > 0 {
		p := &s.pieces[s.sent]
		if n < p.Len {
			p.Base = (*byte)(unsafe.Add(unsafe.Pointer(p.Base), n))
			p.Len -= n
			return
		}
		n -= p.Len
		s.sent++
	}
}

// sent releases the resources of the sent pieces. Called with mu held and the sender role.
func (c *conn) sent() {
	s := &c.sender
	for s.reqs != nil {
		r := s.reqs
		s.reqs = r.next
		c.recycle(r)
	}
	clear(s.pieces)
	s.pieces, s.sent = s.pieces[:0], 0
}

// layOut dequeues finished requests and prepares their replies for one writev. Called with mu held
// and the sender role.
func (c *conn) layOut(now time.Duration) {
	s := &c.sender
	var tail *request
	for bytes := 0; c.first != nil && len(s.pieces) < maxPieces-1 && bytes < maxSendBytes; {
		r := c.first
		if c.first = r.next; c.first == nil {
			c.last = nil
		}
		r.next = nil
		if tail == nil {
			s.reqs = r
		} else {
			tail.next = r
		}
		tail = r
		c.observe(r, now, r.Err)
		head, data := c.reply(r)
		if head = head[r.early:]; r.probe {
			head = head[:1]
		}
		s.add(head, r.arena)
		switch {
		case len(data) == 0:
		case r.buf != nil:
			s.add(data, nil)
		default:
			s.add(data, r.arena)
		}
		bytes += len(head) + len(data)
	}
}

// reply encodes a finished request's header, and returns it with the payload.
func (c *conn) reply(r *request) (head, data []byte) {
	hasData := r.command == protocol.TRANSMISSION_TYPE_REQUEST_READ || r.command == wire.CmdBlockStatus
	// A probe cannot know which reply it begins, so it uses the form that suits all of them.
	structured := c.structured && (hasData || r.probe || r.early > 0)
	errno := errnoOf(r.Err)
	switch {
	case structured && errno != 0:
		head = c.headerSpace(r, wire.ErrorChunkSize)
		wire.PutErrorChunk(head, errno, r.Cookie)
	case structured && !hasData:
		head = c.headerSpace(r, wire.ChunkHeaderSize)
		wire.PutChunk(head, wire.ChunkNone, r.Cookie, 0)
	case structured && r.command == wire.CmdBlockStatus:
		head = c.headerSpace(r, wire.ChunkHeaderSize)
		wire.PutChunk(head, wire.ChunkStatus, r.Cookie, len(r.Data))
		data = r.Data
	case structured:
		head = c.headerSpace(r, wire.OffsetDataSize)
		wire.PutOffsetData(head, r.Cookie, uint64(r.Offset), len(r.Data))
		data = r.Data
	default:
		head = c.headerSpace(r, wire.SimpleReplySize)
		wire.PutSimpleReply(head, errno, r.Cookie)
		if errno == 0 && r.Op == block.OpRead {
			data = r.Data
		}
	}
	return head, data
}

// headerSpace returns n bytes for r's reply header. They precede r's data if that is in an arena,
// and otherwise follow the arena's last reply, so that replies without data are contiguous too.
func (c *conn) headerSpace(r *request, n int) []byte {
	if r.arena != nil || c.arenas.reserve(r, n) {
		return r.arena.Data[r.at : r.at+n]
	}
	return r.head[:n]
}
