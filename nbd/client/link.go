package client

import (
	"bufio"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/pojntfx/go-nbd/pkg/protocol"
)

// smallPayload is the largest payload that is copied after its header, to share one write with
// other requests.
const smallPayload = 16 << 10

// link is one connection. A writer goroutine sends queued calls and a reader goroutine receives
// replies. A third fails the remaining calls, but only after both have exited, because they access
// the calls' memory.
type link struct {
	nc     net.Conn
	export Export
	cfg    Config        // mu guards Timeout
	in     *bufio.Reader // owned by the reader
	ended  chan struct{} // closed when all goroutines have exited

	mu       sync.Mutex
	changed  sync.Cond // of mu
	slots    []slot    // by the low half of a cookie
	free     []uint32  // slots not in use
	queue    []slot    // copies of the slots to send
	round    uint32    // high half of the next cookie; detects late or duplicate replies
	closing  bool      // no new calls
	byeReady bool      // nothing is in flight, so the writer sends DISC
	err      error     // why the link ended
}

type slot struct {
	call   *Call
	cookie uint64
	got    int64 // bytes of a structured read that have come
	failed error // from an error chunk of an unfinished reply
}

func newLink(nc net.Conn, export Export, cfg Config) *link {
	l := &link{nc: nc, export: export, cfg: cfg, in: bufio.NewReaderSize(nc, 256<<10), ended: make(chan struct{}), slots: make([]slot, cfg.Depth)}
	l.changed.L = &l.mu
	for i := range l.slots {
		l.free = append(l.free, uint32(i))
	}
	go l.run()
	return l
}

func (l *link) run() {
	defer close(l.ended)
	var w sync.WaitGroup
	w.Go(l.write)
	l.fail(l.read())
	w.Wait()
	_ = l.nc.Close()
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range l.slots {
		if l.slots[i].call != nil {
			l.finish(uint32(i), l.lost())
		}
	}
}

// errLost means that a call's connection closed, and the call may or may not have been executed.
var errLost = fmt.Errorf("%w: the connection ended", block.ErrUnavailable)

// lost is the error of a call that will get no reply. Called with mu held.
func (l *link) lost() error { return fmt.Errorf("%w: %w", errLost, l.err) }

// fail stops the link, keeping the first error.
func (l *link) fail(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.err == nil {
		l.err = err
	}
	_ = l.nc.SetDeadline(time.Unix(1, 0))
	l.changed.Broadcast()
}

// start queues a call.
func (l *link) start(call *Call) {
	if call.Op == block.OpRead || call.Op == block.OpWrite {
		call.Length = int64(len(call.Data))
	}
	call.Err = nil
	l.mu.Lock()
	defer l.mu.Unlock()
	for len(l.free) == 0 && l.err == nil && !l.closing {
		l.changed.Wait()
	}
	if err := l.refuse(call); err != nil {
		call.Err = err
		call.Done <- call
		return
	}
	i := l.free[len(l.free)-1]
	l.free = l.free[:len(l.free)-1]
	l.round++
	l.slots[i] = slot{call: call, cookie: uint64(l.round)<<32 | uint64(i)}
	l.queue = append(l.queue, l.slots[i])
	if len(l.free) == len(l.slots)-1 {
		l.due(true)
	}
	l.changed.Broadcast()
}

// refuse says why a call cannot be sent. Called with mu held.
func (l *link) refuse(call *Call) error {
	payload := call.Op == block.OpRead || call.Op == block.OpWrite
	switch {
	case l.err != nil:
		return l.lost()
	case l.closing:
		return fmt.Errorf("%w: the client is closed", block.ErrShutdown)
	case call.Offset < 0 || call.Length < 0 || call.Length > maxRange || payload && call.Length > l.export.MaxPayload:
		return fmt.Errorf("%w: offset %d, length %d", block.ErrInvalid, call.Offset, call.Length)
	}
	return nil
}

// due sets the deadline of the next reply, or none. Called with mu held.
func (l *link) due(is bool) {
	var t time.Time
	if is && l.cfg.Timeout > 0 {
		t = time.Now().Add(l.cfg.Timeout)
	}
	if l.err == nil {
		_ = l.nc.SetReadDeadline(t)
	}
}

// setTimeout replaces Config.Timeout, also for a reply that is due.
func (l *link) setTimeout(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if d != l.cfg.Timeout {
		l.cfg.Timeout = d
		l.due(len(l.free) < len(l.slots))
	}
}

// finish completes a call and frees its slot. Called with mu held.
func (l *link) finish(i uint32, err error) {
	call := l.slots[i].call
	l.slots[i] = slot{}
	l.free = append(l.free, i)
	l.due(len(l.free) < len(l.slots))
	l.changed.Broadcast()
	call.Err = err
	call.Done <- call
}

// write is the writer goroutine.
func (l *link) write() {
	var buf []byte
	var batch []slot
	for {
		l.mu.Lock()
		for len(l.queue) == 0 && l.err == nil && !l.byeReady {
			l.changed.Wait()
		}
		batch, l.queue = l.queue, batch[:0]
		over, bye := l.err != nil, l.byeReady
		l.mu.Unlock()
		if over {
			return
		}
		var err error
		if buf, err = l.send(buf[:0], batch); err != nil {
			l.fail(err)
			return
		}
		if bye {
			l.limit()
			_, _ = l.nc.Write(wire.Request{Command: protocol.TRANSMISSION_TYPE_REQUEST_DISC}.Append(nil))
			return
		}
	}
}

// limit sets the deadline of the next write. One deadline for the whole queue would disconnect a
// slow but responsive server.
func (l *link) limit() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.err == nil && l.cfg.Timeout > 0 {
		_ = l.nc.SetWriteDeadline(time.Now().Add(l.cfg.Timeout))
	}
}

// send writes calls in as few pieces as their payloads allow.
func (l *link) send(buf []byte, calls []slot) ([]byte, error) {
	for _, s := range calls {
		buf = request(s).Append(buf)
		if s.call.Op != block.OpWrite || s.call.isQuery {
			continue
		}
		if len(s.call.Data) <= smallPayload {
			buf = append(buf, s.call.Data...)
			continue
		}
		l.limit()
		if err := socket.WriteBuffers(l.nc, &net.Buffers{buf, s.call.Data}); err != nil {
			return buf, err
		}
		buf = buf[:0]
	}
	if len(buf) == 0 {
		return buf, nil
	}
	l.limit()
	_, err := l.nc.Write(buf)
	return buf, err
}

func request(s slot) wire.Request {
	c := s.call
	r := Encode(&block.Request{Op: c.Op, FUA: c.FUA, NoHole: c.NoHole, Offset: c.Offset, Length: c.Length}, s.cookie)
	if c.isQuery {
		r.Command = wire.CmdBlockStatus
	}
	return r
}

// Encode returns the wire header of r with the given cookie.
func Encode(r *block.Request, cookie uint64) wire.Request {
	w := wire.Request{Cookie: cookie, Offset: uint64(r.Offset), Length: uint32(r.Length)}
	switch r.Op {
	case block.OpRead:
		w.Command = protocol.TRANSMISSION_TYPE_REQUEST_READ
	case block.OpWrite:
		w.Command = protocol.TRANSMISSION_TYPE_REQUEST_WRITE
	case block.OpTrim:
		w.Command = wire.CmdTrim
	case block.OpZero:
		w.Command = wire.CmdWriteZeroes
	case block.OpFlush:
		w.Command, w.Offset, w.Length = wire.CmdFlush, 0, 0
	}
	if r.FUA {
		w.Flags |= wire.CmdFlagFUA
	}
	if r.NoHole {
		w.Flags |= wire.CmdFlagNoHole
	}
	return w
}

// close shuts the link down gracefully.
func (l *link) close() error {
	l.mu.Lock()
	l.closing = true
	l.changed.Broadcast()
	for len(l.free) < len(l.slots) && l.err == nil {
		l.changed.Wait()
	}
	err := l.err
	l.byeReady = true
	if err == nil && l.cfg.Timeout > 0 { // for the server's end of stream
		_ = l.nc.SetReadDeadline(time.Now().Add(l.cfg.Timeout))
	}
	l.changed.Broadcast()
	l.mu.Unlock()
	<-l.ended
	return err
}
