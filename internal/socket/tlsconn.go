package socket

import (
	"crypto/tls"
	"math"
	"net"
	"sync"
	"syscall"
)

const (
	batchRecords = 9 // per system call: 128 KiB of data, and its headers
	batchSize    = batchRecords * maxRecord
)

// batch is the memory of a transfer in one direction.
type batch struct {
	ciphertext [batchSize]byte
	content    [maxContent]byte // gathers short pieces into one record
}

// batches lends memory to the connections that are transferring data. It carries no state.
var batches = sync.Pool{New: func() any { return new(batch) }}

// TLSConn buffers an established tls.Conn, to transfer many records per system call and to work
// without blocking. It supports one reader and one writer at a time. A read may be repeated after a
// timeout, but a write may not.
type TLSConn struct {
	net.Conn // the socket, which carries ciphertext

	raw                 syscall.RawConn
	session             *tls.Conn
	wire                wire
	state               *tls.ConnectionState
	sendKey, receiveKey TrafficKey // of an outgoing connection
	maxUsage            int64
	unwatch             func()
	in                  tlsInput
	out                 tlsOutput
}

func newTLSConn(conn net.Conn, raw syscall.RawConn, session *tls.Conn) *TLSConn {
	c := &TLSConn{
		Conn: conn, raw: raw, session: session, wire: wire{Conn: conn}, state: new(session.ConnectionState()),
		maxUsage: math.MaxInt64, unwatch: func() {},
	}
	c.in.step = c.in.receive
	c.out.transfer = transfer{call: write, all: true, limit: batchSize}
	c.out.step = c.out.try
	return c
}

// State returns the result of the handshake, always as the same pointer.
func (c *TLSConn) State() *tls.ConnectionState { return c.state }

// Usage returns the bytes of ciphertext in the busier direction. Any goroutine may call it.
func (c *TLSConn) Usage() int64 { return max(c.in.total.Load(), c.out.total.Load()) }

// Rebind makes the connection use a duplicate of its socket. No other call may be in progress.
func (c *TLSConn) Rebind(raw syscall.RawConn) { c.raw = raw }

// Detach gives up an outgoing connection and leaves its socket open. It returns the initial keys.
// If the connection was neither read nor written, the kernel can continue with sequence number 0.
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
