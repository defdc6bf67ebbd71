// Package socket is what servers that keep connections for months have in common.
package socket

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"time"

	"golang.org/x/sys/unix"
)

// A peer that vanished without a word is found by keepalive when idle and by
// bytes that it does not acknowledge otherwise; both within vanishAfter.
const (
	keepaliveIdle     = 15 * time.Second
	keepaliveInterval = 5 * time.Second
	keepaliveCount    = 5
	vanishAfter       = 40 * time.Second
)

// Prepare has a TCP connection end when its peer has vanished, and send at once what is written.
func Prepare(conn *net.TCPConn) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}
	var timeout error
	err = raw.Control(func(fd uintptr) {
		timeout = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(vanishAfter.Milliseconds()))
	})
	return errors.Join(err, timeout, conn.SetNoDelay(true), conn.SetKeepAliveConfig(net.KeepAliveConfig{
		Enable: true, Idle: keepaliveIdle, Interval: keepaliveInterval, Count: keepaliveCount,
	}))
}

// connectTime is the timeout for connecting to another server. The peer's kernel accepts
// immediately however busy the server is, and a lost SYN is resent only after a second.
const connectTime = 300 * time.Millisecond

// Dial connects to another server. An error means that it is unreachable or not listening.
func Dial(ctx context.Context, address string) (net.Conn, error) {
	d := net.Dialer{Timeout: connectTime}
	return d.DialContext(ctx, "tcp", address)
}

// retryAfter is how long accepting rests while no descriptor is free.
const retryAfter = time.Second

// Accept hands connections over until ctx ends or ln is closed, and returns nil
// then; any other end is an error. It closes ln.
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
		case errors.Is(err, unix.EMFILE), errors.Is(err, unix.ENFILE), errors.Is(err, unix.ENOBUFS), errors.Is(err, unix.ENOMEM):
			// Waiting delays one new client, whereas returning would stop the server for all.
			log.Warn("cannot accept a connection; raise the limit of open files", "err", err)
			select {
			case <-time.After(retryAfter):
			case <-ctx.Done():
			}
		default:
			return err
		}
	}
}
