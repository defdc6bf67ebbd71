package tunnel

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	// localIOProgram is the handshake after which Linux would bypass the connection, and use the
	// exported file system directly.
	// A handshake is valid for one server (nfs_open_local_fh), and every plugin starts its own. A mount
	// that an older plugin let through therefore loses LOCALIO when that plugin ends.
	localIOProgram = 400122
	// linger separates the last reply from the end of the connection. The kernel's client handles
	// the two on different threads, and discards unread replies at the end.
	linger = 200 * time.Millisecond
	// closeTimeout is how long a client may take to close its side.
	closeTimeout = 2 * time.Second
)

// Links is the set of a volume's connections through this process: that of its relay, and those of
// the gateway. The zero value is ready, and safe for concurrent use.
type Links struct {
	mu       sync.Mutex
	open     map[*link]struct{}
	draining bool
}

// Drain permanently stops passing calls on. It waits until each connection has delivered the
// replies to the earlier ones and has closed, or until ctx ends. It returns the number of calls
// that the remaining connections still wait for.
func (ls *Links) Drain(ctx context.Context) (unanswered int) {
	ls.mu.Lock()
	ls.draining = true
	open := slices.Collect(maps.Keys(ls.open))
	ls.mu.Unlock()
	for _, l := range open {
		l.drain()
	}
	for _, l := range open {
		select {
		case <-l.closed:
		case <-ctx.Done():
			unanswered += l.answered(0)
		}
	}
	return unanswered
}

// Draining reports whether Drain was called.
func (ls *Links) Draining() bool {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	return ls.draining
}

// forward passes records in both directions until one ends, and closes both connections.
func (ls *Links) forward(client, server net.Conn) {
	l := &link{client: client, server: server, closed: make(chan struct{})}
	ls.mu.Lock()
	if ls.open == nil {
		ls.open = map[*link]struct{}{}
	}
	if ls.open[l] = struct{}{}; ls.draining {
		l.drain()
	}
	ls.mu.Unlock()
	l.run()
	ls.mu.Lock()
	defer ls.mu.Unlock()
	delete(ls.open, l)
}

// link joins a client's connection to a server's, and counts the calls in flight.
type link struct {
	client, server net.Conn
	closed         chan struct{} // closed after both connections

	writing sync.Mutex // held while the client has received only a part of a record

	mu       sync.Mutex
	inFlight int // calls that were passed on, and whose reply has not been written to the client
	draining bool
}

// run ignores the errors that end the link: the kernel's client reconnects whatever the cause.
func (l *link) run() {
	go func() {
		defer close(l.closed)
		_ = l.forwardCalls()
		_ = l.server.Close()
		// Closing a socket with unread data resets it, which discards the replies in its buffer.
		_, _ = io.Copy(io.Discard, l.client)
		_ = l.client.Close()
	}()
	_ = l.forwardReplies()
	_ = l.server.Close()
	defer time.AfterFunc(closeTimeout, func() { _ = l.client.Close() }).Stop()
	wait.SleepOr(context.Background(), linger, l.closed)
	if c, ok := l.client.(interface{ CloseWrite() error }); ok {
		_ = c.CloseWrite()
	}
	<-l.closed
}

// forwardCalls drops the calls that arrive during a drain, which the client repeats on its next
// connection. Replies to the server's callbacks always pass, because a call may wait for them.
func (l *link) forwardCalls() error {
	for s := newStream(l.server, l.client); ; {
		h, err := s.peek()
		if err != nil {
			return err
		}
		if h.program != localIOProgram {
			err = s.advance(!h.call || l.admit())
		} else if err = s.advance(false); err == nil {
			l.writing.Lock()
			err = fail(l.client, h, programUnavailable)
			l.writing.Unlock()
		}
		if err != nil {
			return err
		}
	}
}

func (l *link) forwardReplies() error {
	for s := newStream(l.client, l.server); ; {
		if _, err := s.peek(); err != nil {
			return err
		}
		replies, err := l.forwardBatch(s)
		if err != nil {
			return err
		}
		l.answered(replies)
	}
}

// forwardBatch writes the server's records to the client, until a read ends with a record.
func (l *link) forwardBatch(s *stream) (replies int, err error) {
	l.writing.Lock()
	defer l.writing.Unlock()
	for s.buffered() {
		h, err := s.peek()
		if err == nil {
			err = s.advance(true)
		}
		if err != nil {
			return 0, err
		}
		if !h.call {
			replies++
		}
	}
	return replies, s.flush()
}

// admit reports whether a call may pass, and counts it if so.
func (l *link) admit() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.draining {
		l.inFlight++
	}
	return !l.draining
}

// answered counts delivered replies, and ends a draining link after the last one. It returns the
// number of calls that remain in flight.
func (l *link) answered(replies int) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.inFlight = max(l.inFlight-replies, 0); l.draining && l.inFlight == 0 {
		_ = l.server.Close()
	}
	return l.inFlight
}

func (l *link) drain() {
	l.mu.Lock()
	l.draining = true
	l.mu.Unlock()
	l.answered(0)
}

// ONC RPC over TCP, from RFC 5531. A record consists of fragments, and each starts with a mark that
// holds its length. A record starts with an id and a kind. A call continues with the RPC version
// and the program.
const (
	lastFragment = 1 << 31
	markSize     = 4
	minHeader    = 8
	callHeader   = 16

	kindCall, kindReply = 0, 1

	programUnavailable = 1
	systemError        = 5
)

const (
	// bufferSize is what a socket.TLSConn transfers in one system call. Sizes from 32 to 512 KiB give
	// the same throughput, because system calls and AES-GCM take most of the CPU time.
	bufferSize = 128 << 10
	// spliceSize is the size from which data moves between two TCP sockets within the kernel.
	spliceSize = 16 << 10
)

// header is the start of a record.
type header struct {
	id      uint32
	call    bool
	program uint32 // of a call; 0 if its first fragment is too short, which Linux never sends
}

// stream copies or drops the records of one direction. It writes the records of one read together,
// and always before it reads again.
type stream struct {
	from   io.Reader
	to     io.Writer
	splice *net.TCPConn     // to, if both ends are TCP sockets
	rest   io.LimitedReader // of the fragment that is being spliced

	// buffer[sent:next] waits to be written, and buffer[next:end] to be parsed.
	buffer          []byte
	sent, next, end int
}

func newStream(to io.Writer, from io.Reader) *stream {
	if _, plain := from.(*net.TCPConn); plain {
		if tcp, plain := to.(*net.TCPConn); plain {
			return &stream{from: from, to: to, splice: tcp, buffer: make([]byte, spliceSize)}
		}
	}
	return &stream{from: from, to: to, buffer: make([]byte, bufferSize)}
}

// peek returns the header of the next record.
func (s *stream) peek() (header, error) {
	if err := s.fill(markSize); err != nil {
		return header{}, err
	}
	size := int(min(s.word(0)&^lastFragment, callHeader))
	if size < minHeader {
		return header{}, fmt.Errorf("%w: an RPC record starts with %d bytes", block.ErrInvalid, size)
	}
	if err := s.fill(markSize + size); err != nil {
		return header{}, err
	}
	h := header{id: s.word(1), call: s.word(2) == kindCall}
	if h.call && size == callHeader {
		h.program = s.word(4)
	}
	return h, nil
}

// buffered reports whether a part of the next record has been read.
func (s *stream) buffered() bool { return s.next < s.end }

// advance consumes the next record, and copies it if keep is set.
func (s *stream) advance(keep bool) error {
	if !keep {
		if err := s.flush(); err != nil {
			return err
		}
	}
	for {
		if err := s.fill(markSize); err != nil {
			return err
		}
		mark := s.word(0)
		if err := s.consume(markSize+int64(mark&^lastFragment), keep); err != nil || mark&lastFragment != 0 {
			return err
		}
	}
}

func (s *stream) consume(size int64, keep bool) error {
	for {
		n := min(size, int64(s.end-s.next))
		if s.next += int(n); !keep {
			s.sent = s.next
		}
		if size -= n; size == 0 {
			return nil
		}
		if keep && s.splice != nil && size >= spliceSize {
			return s.spliceRest(size)
		}
		if err := s.fill(1); err != nil {
			return err
		}
	}
}

func (s *stream) spliceRest(size int64) error {
	if err := s.flush(); err != nil {
		return err
	}
	s.rest = io.LimitedReader{R: s.from, N: size}
	if n, err := s.splice.ReadFrom(&s.rest); err != nil || n == size {
		return err
	}
	return io.ErrUnexpectedEOF
}

// fill reads until size bytes wait to be parsed.
func (s *stream) fill(size int) error {
	if s.end-s.next >= size {
		return nil
	}
	if err := s.flush(); err != nil {
		return err
	}
	kept := copy(s.buffer, s.buffer[s.next:s.end])
	n, err := io.ReadAtLeast(s.from, s.buffer[kept:], size-kept)
	s.sent, s.next, s.end = 0, 0, kept+n
	return err
}

func (s *stream) flush() (err error) {
	if s.sent < s.next {
		_, err = s.to.Write(s.buffer[s.sent:s.next])
		s.sent = s.next
	}
	return err
}

func (s *stream) word(i int) uint32 { return binary.BigEndian.Uint32(s.buffer[s.next+4*i:]) }

// fail answers a call with an error status.
func fail(client io.Writer, call header, status uint32) error {
	// The zeros mean that the call was accepted, and that the reply has no verifier.
	return binary.Write(client, binary.BigEndian, []uint32{lastFragment | 24, call.id, kindReply, 0, 0, 0, status})
}

// refuse answers each call with SYSTEM_ERR, until the stream ends.
func refuse(client io.ReadWriter) error {
	for s := newStream(io.Discard, client); ; {
		h, err := s.peek()
		if err == nil {
			err = s.advance(false)
		}
		if err == nil && h.call { // any other record is the reply to a callback
			err = fail(client, h, systemError)
		}
		if err != nil {
			return err
		}
	}
}
