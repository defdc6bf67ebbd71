package socket

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"syscall"
)

// handshake runs tls.Client or tls.Server, and reads nothing beyond the handshake. It modifies
// config.
func handshake(ctx context.Context, conn net.Conn, config *tls.Config, side func(net.Conn, *tls.Config) *tls.Conn) (*TLSConn, error) {
	raw, err := rawOf(conn)
	if err != nil {
		return nil, err
	}
	config.MinVersion, config.DynamicRecordSizingDisabled = tls.VersionTLS13, true
	transport := &switchedConn{&handshakeConn{Conn: conn}}
	session := side(transport, config)
	if err := session.HandshakeContext(ctx); err != nil {
		return nil, fmt.Errorf("TLS handshake with %s: %w", conn.RemoteAddr(), err)
	}
	c := newTLSConn(conn, raw, session)
	transport.Conn = &c.wire
	return c, nil
}

func rawOf(conn net.Conn) (syscall.RawConn, error) {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return nil, fmt.Errorf("a connection of type %T is not a socket", conn)
	}
	return socket.SyscallConn()
}

// switchedConn lets the transport of a tls.Conn change after the handshake.
type switchedConn struct{ net.Conn }

// maxHandshake limits the bytes that an unauthenticated peer can make this process buffer.
const maxHandshake = 64 << 10

var errLongHandshake = errors.New("the peer sent more than 64 KiB; use a shorter certificate chain")

// handshakeConn ends every read at the end of a record, because crypto/tls would otherwise buffer
// the data that follows the handshake.
type handshakeConn struct {
	net.Conn
	header []byte // the received part of the next header
	body   int    // bytes left of the current record
	total  int
}

func (c *handshakeConn) Read(p []byte) (int, error) {
	if c.total > maxHandshake {
		return 0, errLongHandshake
	}
	if c.body > 0 {
		n, err := c.Conn.Read(p[:min(len(p), c.body)])
		c.body -= n
		return n, err
	}
	n, err := c.Conn.Read(p[:min(len(p), headerSize-len(c.header))])
	if c.header = append(c.header, p[:n]...); len(c.header) == headerSize {
		size := recordSize(c.header)
		c.header, c.body, c.total = c.header[:0], size-headerSize, c.total+size
	}
	return n, err
}
