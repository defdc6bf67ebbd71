package tunnel

import (
	"context"
	"io"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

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
