package socket

import (
	"crypto/tls"
	"net"
	"sync"
	"syscall"
)

// batchSize is the most ciphertext per system call, in bytes: 256 KiB of data with its headers.
const batchSize = 17 * maxRecord

// batches lends buffers to the connections that are transferring data. It carries no state.
var batches = sync.Pool{New: func() any { return new([batchSize]byte) }}

// TLSConn is an established TLS 1.3 connection. It transfers many records per system call, can work
// without blocking, updates its keys, and holds no buffer while it is idle. It supports one reader
// and one writer at a time. A read may be repeated after a timeout, but a write may not.
type TLSConn struct {
	net.Conn // the socket, which carries ciphertext

	raw                 syscall.RawConn
	state               *tls.ConnectionState
	sendKey, receiveKey TrafficKey
	records             records
	unwatch             func()
	in                  tlsInput
	out                 tlsOutput
}

func newTLSConn(conn net.Conn, raw syscall.RawConn, state *tls.ConnectionState) *TLSConn {
	c := &TLSConn{Conn: conn, raw: raw, state: state, unwatch: func() {}}
	c.in.step = c.in.receive
	c.out.transfer = transfer{call: write, all: true, limit: batchSize}
	c.out.step = c.out.try
	return c
}

// State returns the result of the handshake, always as the same pointer.
func (c *TLSConn) State() *tls.ConnectionState { return c.state }

// Detach gives up a connection that was neither read nor written, so that the kernel can take over
// its socket. It returns the keys, whose sequence numbers start at zero.
func (c *TLSConn) Detach() (send, receive TrafficKey) {
	c.unwatch()
	c.in.failure, c.out.failure = net.ErrClosed, net.ErrClosed
	return c.sendKey, c.receiveKey
}

// CloseWrite tells the peer that no more data follows.
func (c *TLSConn) CloseWrite() error {
	c.out.mu.Lock()
	defer c.out.mu.Unlock()
	return c.sendEnd(true)
}

// Close closes the socket, and never waits for the peer. Any goroutine may call it.
func (c *TLSConn) Close() error {
	if c.out.mu.TryLock() {
		_ = c.sendEnd(false)
		c.out.mu.Unlock()
	}
	defer c.unwatch()
	return c.Conn.Close()
}
