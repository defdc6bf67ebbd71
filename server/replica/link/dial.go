package link

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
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
