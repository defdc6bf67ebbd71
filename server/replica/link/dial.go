package link

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/buffer"
	"github.com/gabion-storage/gabion/server/socket"
)

// Dialer connects to replicas on other nodes. The zero value is ready to use, and its Clients share
// memory and counters. It is safe for concurrent use and must not be copied.
type Dialer struct {
	counters
	pools   buffer.Pools
	waiters sync.Pool
	peers   sync.Map // by address: *atomic.Uint64, incremented on receiving from that server
}

func (d *Dialer) peer(addr string) *atomic.Uint64 {
	p, _ := d.peers.LoadOrStore(addr, new(atomic.Uint64))
	return p.(*atomic.Uint64)
}

// DialWithin is Dial that gives up on a silent server after timeout. If the server answered on
// other connections meanwhile, it is only busy: DialWithin tries again with twice the timeout,
// until ctx ends.
func (d *Dialer) DialWithin(ctx context.Context, addr string, h Hello, timeout time.Duration) (*Client, error) {
	for peer := d.peer(addr); ; timeout = min(2*timeout, handshakeTime) {
		before := peer.Load()
		attempt, cancel := context.WithTimeout(ctx, timeout)
		c, err := d.Dial(attempt, addr, h)
		cancel()
		var late net.Error
		if !errors.As(err, &late) || !late.Timeout() || peer.Load() == before || ctx.Err() != nil {
			return c, err
		}
	}
}

// Dial connects to the server at addr (host:port) for one replica, without writing to its disk.
// ErrUnavailable: the server is unreachable or the disk is not usable. Any other error is a
// rejection by the server.
func (d *Dialer) Dial(ctx context.Context, addr string, h Hello) (*Client, error) {
	conn, err := socket.Dial(ctx, addr)
	if err != nil {
		return nil, fmt.Errorf("%w: disk %s: %w", block.ErrUnavailable, h.Disk, err)
	}
	return d.connect(ctx, conn, h, d.peer(addr))
}

// Connect is Dial over an established connection, which it closes on failure.
func (d *Dialer) Connect(ctx context.Context, conn net.Conn, h Hello) (*Client, error) {
	return d.connect(ctx, conn, h, new(atomic.Uint64))
}

func (d *Dialer) connect(ctx context.Context, conn net.Conn, h Hello, peer *atomic.Uint64) (*Client, error) {
	var version uint16
	conn, err := prepare(conn)
	if err == nil {
		stop := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })
		version, err = greet(conn, h)
		if !stop() {
			err = fmt.Errorf("%w: %w", block.ErrUnavailable, ctx.Err())
		}
	}
	if err != nil {
		_ = conn.Close()
		return nil, fmt.Errorf("connect to volume %s on disk %s at %s: %w", h.Volume, h.Disk, conn.RemoteAddr(), err)
	}
	peer.Add(1)
	return newClient(d, conn, h, version, peer), nil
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
