package link

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/socket"
)

// Dialer connects to replicas on other nodes. The zero value is ready to use, and its Clients share
// memory and counters. It is safe for concurrent use and must not be copied.
type Dialer struct {
	// TLS secures the connections; nil means plain ones. When it turns to TLS, existing connections
	// are upgraded in place. It must be set before the first use.
	TLS socket.Policy

	counters
	pools    buffer.Pools
	waiters  sync.Pool
	peers    sync.Map // by address: *peer
	keyLimit int64    // 0 means socket.KeyLimit
}

// peer is the state that a Dialer's connections to one server share.
type peer struct {
	addr   string // empty if a test made the connection
	trunks trunks
	path   path
	reads  atomic.Uint64 // incremented on receiving from the server
	// The TLS handshakes in progress. They are separate, because an upgrade may wait behind a hung disk.
	dials, upgrades *semaphore.Weighted
}

func newPeer() *peer {
	return &peer{
		trunks: trunks{byKey: map[trunkKey]*trunk{}},
		dials:  semaphore.NewWeighted(maxHandshakes), upgrades: semaphore.NewWeighted(maxHandshakes),
	}
}

func (d *Dialer) peer(addr string) *peer {
	first := newPeer()
	first.addr = addr
	p, _ := d.peers.LoadOrStore(addr, first)
	return p.(*peer)
}

// DialWithin is Dial that gives up on a silent server after timeout. If the server answered on
// other connections meanwhile, it is only busy: DialWithin tries again with twice the timeout,
// until ctx ends.
func (d *Dialer) DialWithin(ctx context.Context, addr string, h Hello, timeout time.Duration) (*Client, error) {
	for peer := d.peer(addr); ; timeout = min(2*timeout, handshakeTime) {
		before := peer.reads.Load()
		attempt, cancel := context.WithTimeout(ctx, timeout)
		c, err := d.Dial(attempt, addr, h)
		cancel()
		var late net.Error
		if !errors.As(err, &late) || !late.Timeout() || peer.reads.Load() == before || ctx.Err() != nil {
			return c, err
		}
	}
}

// Dial connects to the server at addr (host:port) for one replica, without writing to its disk.
// ErrUnavailable: the server is unreachable, a TLS policy refuses the connection, or the disk is not
// usable. Any other error is a rejection by the server.
func (d *Dialer) Dial(ctx context.Context, addr string, h Hello) (*Client, error) {
	p := d.peer(addr)
	conn, stream, err := d.open(ctx, addr, p)
	if err != nil {
		return nil, fmt.Errorf("%w: disk %s: %w", block.ErrUnavailable, h.Disk, err)
	}
	return d.connect(ctx, conn, stream, h, p)
}

// open connects to a server. It returns the socket, and the stream that carries the frames.
func (d *Dialer) open(ctx context.Context, addr string, p *peer) (conn, stream net.Conn, err error) {
	if d.wantsTLS() {
		if err := p.dials.Acquire(ctx, 1); err != nil {
			return nil, nil, err
		}
		defer p.dials.Release(1)
	}
	if conn, err = socket.Dial(ctx, addr); err != nil {
		return nil, nil, err
	}
	return d.secure(ctx, conn)
}

// Connect is Dial over an established connection, which it closes on failure.
func (d *Dialer) Connect(ctx context.Context, conn net.Conn, h Hello) (*Client, error) {
	conn, stream, err := d.secure(ctx, conn)
	if err != nil {
		return nil, fmt.Errorf("%w: disk %s: %w", block.ErrUnavailable, h.Disk, err)
	}
	return d.connect(ctx, conn, stream, h, newPeer())
}

// secure prepares a socket and applies the TLS policy. It closes the socket on failure.
func (d *Dialer) secure(ctx context.Context, dialed net.Conn) (conn, stream net.Conn, err error) {
	if conn, err = prepare(dialed); err != nil {
		_ = dialed.Close()
		return nil, nil, err
	}
	if stream, err = socket.Secure(ctx, conn, d.TLS); err != nil {
		// Only a timeout is wrapped: the policy may change, so its refusal must not look permanent.
		return nil, nil, cmp.Or(ctx.Err(), errors.New(err.Error()))
	}
	return conn, stream, nil
}

func (d *Dialer) connect(ctx context.Context, conn, stream net.Conn, h Hello, p *peer) (*Client, error) {
	stop := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })
	err := greet(stream, h)
	if !stop() {
		err = fmt.Errorf("%w: %w", block.ErrUnavailable, ctx.Err())
	}
	if err != nil {
		_ = stream.Close()
		return nil, fmt.Errorf("connect to volume %s on disk %s at %s: %w", h.Volume, h.Disk, conn.RemoteAddr(), err)
	}
	p.reads.Add(1)
	return newClient(d, conn, stream, h, p), nil
}

// prepare sets a TCP connection's options and wraps it for cheaper system calls. It returns other
// connections unchanged. While a reply is due, a Client uses its own timeout instead of relying on
// these options.
func prepare(conn net.Conn) (net.Conn, error) {
	tcp, ok := conn.(*net.TCPConn)
	if !ok {
		return conn, nil
	}
	if err := socket.Prepare(tcp); err != nil {
		return conn, err
	}
	quick, err := socket.NewConn(tcp)
	if err != nil {
		return conn, err
	}
	return quick, nil
}

// See "Probes" in DESIGN.md.
const (
	// probePadding fills a jumbo frame. It is the payload of a large greeting, as spaces.
	probePadding = 9216
	// headStart is how long a large greeting may take before small packets are tried too.
	headStart = 250 * time.Millisecond
	// Small packets must carry the same bytes speedup times faster than large ones fail to. On a link
	// that is merely slow, they take at least as long.
	speedup = 4
)

var padding = bytes.Repeat([]byte{' '}, probePadding)

// errPadded refuses a large greeting. The answer is as large.
var errPadded = fmt.Errorf("%w: a probe", block.ErrInvalid)

// MTUError is in the error of a Probe whose path carries small packets, but drops large ones.
type MTUError struct {
	MTU int // that this server uses for the path; 0: unknown
}

func (e *MTUError) Error() string {
	return fmt.Sprintf("small packets pass, but not those of this server's MTU of %d", e.MTU)
}

// Probe returns nil if the server at addr answers a large greeting before ctx ends, or if it or the
// path is only busy: it answers a small greeting, or accepts the connection and answers on others
// meanwhile. The greetings name no replica, so the server refuses them without touching a disk.
func (d *Dialer) Probe(ctx context.Context, addr string) error {
	p := d.peer(addr)
	before := p.reads.Load()
	err := d.compareSizes(ctx, addr, p)
	if err == nil || unanswered(err) && p.reads.Load() != before {
		return nil
	}
	return fmt.Errorf("%w: replica port %s: %w", block.ErrUnavailable, addr, err)
}

// unanswered reports whether an exchange timed out on an established connection. A failed connect is
// different, because a firewall may spare established links.
func unanswered(err error) bool {
	var late net.Error
	var op *net.OpError
	return errors.As(err, &late) && late.Timeout() && !(errors.As(err, &op) && op.Op == "dial")
}

// trial is the outcome of one pair of greetings.
type trial struct {
	err  error
	took time.Duration
	mtu  int
}

// compareSizes sends a large greeting and, unless that is answered at once, tries small packets.
func (d *Dialer) compareSizes(ctx context.Context, addr string, p *peer) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var large trial
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		if large = d.exchangeGreetings(ctx, addr, p, padding, nil); large.err == nil {
			cancel()
		}
	}()
	select {
	case <-ended:
		if large.err == nil {
			return nil
		}
	case <-time.After(headStart):
	}
	small := d.exchangeGreetings(ctx, addr, p, nil, socket.SmallPackets)
	split := small
	if small.err == nil {
		split = d.exchangeGreetings(ctx, addr, p, padding, socket.SmallPackets)
	}
	<-ended
	switch {
	case large.err == nil:
		return nil
	case small.err != nil && unanswered(large.err): // the port did accept a connection
		return large.err
	case split.err == nil && unanswered(large.err) && speedup*split.took <= large.took:
		return &MTUError{large.mtu}
	}
	return small.err
}

// exchangeGreetings has no timeout of its own for connecting, so that one lost packet does not fail it.
func (d *Dialer) exchangeGreetings(ctx context.Context, addr string, p *peer, payload []byte, control func(_, _ string, _ syscall.RawConn) error) (x trial) {
	if d.wantsTLS() {
		if x.err = p.dials.Acquire(ctx, 1); x.err != nil {
			return x
		}
		defer p.dials.Release(1)
	}
	dialed, err := (&net.Dialer{Control: control}).DialContext(ctx, "tcp", addr)
	if err != nil {
		return trial{err: err}
	}
	began := time.Now()
	x.mtu = socket.PathMTU(dialed)
	x.err = d.greetOnce(ctx, dialed, payload)
	x.took = time.Since(began)
	return x
}

// greetOnce exchanges greetings on a new connection, and closes it.
func (d *Dialer) greetOnce(ctx context.Context, dialed net.Conn, payload []byte) error {
	conn, stream, err := d.secure(ctx, dialed)
	if err != nil {
		return err
	}
	defer func() { _ = stream.Close() }()
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })()
	err = greeting{newest: version, oldest: version, payload: payload}.send(stream)
	if err == nil {
		_, err = receive(stream)
	}
	return err
}
