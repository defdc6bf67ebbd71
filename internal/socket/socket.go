// Package socket provides long-lived TCP connections, with or without TLS. See DESIGN.md.
package socket

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/wait"
)

// A dead peer is detected by keepalive on an idle connection, and by unacknowledged data otherwise.
// Both take at most vanishAfter.
const (
	keepaliveIdle     = 15 * time.Second
	keepaliveInterval = 5 * time.Second
	keepaliveCount    = 5
	vanishAfter       = 40 * time.Second
)

// Prepare enables dead-peer detection and TCP_NODELAY on a connection.
func Prepare(conn *net.TCPConn) error {
	return errors.Join(LimitDelivery(conn, vanishAfter), conn.SetNoDelay(true), conn.SetKeepAliveConfig(net.KeepAliveConfig{
		Enable: true, Idle: keepaliveIdle, Interval: keepaliveInterval, Count: keepaliveCount,
	}))
}

// LimitDelivery makes a TCP connection fail if the peer does not accept sent data in time. 0 is no
// limit.
func LimitDelivery(conn syscall.Conn, limit time.Duration) error {
	return Control(conn, func(fd int) error {
		return unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(limit.Milliseconds()))
	})
}

// Control calls f with a connection's descriptor, which stays open meanwhile.
func Control(conn syscall.Conn, f func(fd int) error) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}
	if closed := raw.Control(func(fd uintptr) { err = f(int(fd)) }); closed != nil {
		return closed
	}
	return err
}

// Listen is net.Listen for TCP without Multipath TCP, which Go uses by default. Before Linux 6.17,
// such a socket refuses options that Gabion depends on.
func Listen(address string) (net.Listener, error) {
	var config net.ListenConfig
	config.SetMultipathTCP(false)
	return config.Listen(context.Background(), "tcp", address)
}

// retryAfter is the delay before accepting again after an error.
const retryAfter = time.Second

// Accept passes connections to handle, and closes ln when it returns. It returns nil if ctx ends or
// ln is closed, and an error otherwise.
func Accept(ctx context.Context, ln net.Listener, log *slog.Logger, handle func(net.Conn)) error {
	defer func() { _ = ln.Close() }()
	defer context.AfterFunc(ctx, func() { _ = ln.Close() })()
	for {
		conn, err := ln.Accept()
		switch {
		case err == nil:
			handle(conn)
		case ctx.Err() != nil || errors.Is(err, net.ErrClosed):
			return nil
		case errors.As(err, new(syscall.Errno)) && !errors.Is(err, unix.EINVAL): // EINVAL: it no longer listens
			// The kernel lacks a resource, or reports the network error of one new connection. Waiting
			// delays new clients, whereas returning would stop the server for all.
			log.Warn("cannot accept a connection; check the limit of open files", "err", err)
			wait.Sleep(ctx, retryAfter)
		default:
			return err
		}
	}
}

const (
	// connectTime is the timeout for connecting to another server. The peer's kernel accepts
	// immediately however busy the server is.
	connectTime = 300 * time.Millisecond
	// A full link may drop a SYN, which the kernel resends only after a second. So another attempt
	// starts after each connectAgain without an answer.
	connectAgain = connectTime / 4
)

// Dial connects to another server. An error means that it is unreachable or not listening.
func Dial(ctx context.Context, address string) (net.Conn, error) {
	return dialFirst(ctx, func(ctx context.Context) (net.Conn, error) { return new(net.Dialer).DialContext(ctx, "tcp", address) })
}

// dialFirst returns the result of the attempt that ends first. Each attempt ends with its context.
func dialFirst(ctx context.Context, attempt func(context.Context) (net.Conn, error)) (net.Conn, error) {
	type result struct {
		conn net.Conn
		err  error
	}
	ctx, cancel := context.WithTimeout(ctx, connectTime)
	defer cancel()
	results, decided := make(chan result), make(chan struct{})
	defer close(decided)
	for {
		go func() {
			conn, err := attempt(ctx)
			select {
			case results <- result{conn, err}:
			case <-decided:
				if err == nil {
					_ = conn.Close()
				}
			}
		}()
		select {
		case r := <-results:
			return r.conn, r.err
		case <-time.After(connectAgain):
		}
	}
}

// smallSegment keeps a connection working on a path that silently drops large packets. With all
// headers, it fits into the 1,280 bytes that every IPv6 link and every usual tunnel carries.
const smallSegment = 1200

// SmallPackets is a net.Dialer.Control that makes both ends of the connection send only small packets.
func SmallPackets(_, _ string, raw syscall.RawConn) error {
	var set error
	err := raw.Control(func(fd uintptr) { set = limitSegments(int(fd)) })
	return cmp.Or(err, set)
}

// LimitPackets does the same for the connections that a listener of Listen accepts from now on. If
// the kernel refuses, it logs that, and the listener works as before.
func LimitPackets(l net.Listener, log *slog.Logger) {
	if err := Control(l.(*net.TCPListener), limitSegments); err != nil {
		log.Warn("cannot limit the segment size; an MTU mismatch would block this port", "address", l.Addr().String(), "err", err)
	}
}

func limitSegments(fd int) error {
	return unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_MAXSEG, smallSegment)
}

// PathMTU returns the MTU that the kernel assumes for a TCP connection's path, or 0 if it is unknown.
func PathMTU(conn net.Conn) (mtu int) {
	_ = Control(conn.(*net.TCPConn), func(fd int) error {
		info, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
		if err == nil {
			mtu = int(info.Pmtu)
		}
		return err
	})
	return mtu
}
