package socket

import (
	"context"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"strings"
	"syscall"
)

// side describes one end of a TLS connection. The labels are those of the NSS key log format.
type side struct {
	start                   func(net.Conn, *tls.Config) *tls.Conn
	sendLabel, receiveLabel string
}

var (
	clientSide = side{tls.Client, "CLIENT_TRAFFIC_SECRET_0", "SERVER_TRAFFIC_SECRET_0"}
	serverSide = side{tls.Server, clientSide.receiveLabel, clientSide.sendLabel}
)

// handshake lets crypto/tls authenticate the peers and agree on keys. It reads nothing beyond the
// handshake.
func handshake(ctx context.Context, conn net.Conn, config *tls.Config, s side) (*TLSConn, error) {
	raw, err := rawOf(conn)
	if err != nil {
		return nil, err
	}
	secrets := secretLog{}
	transport := &switchedConn{&handshakeConn{Conn: conn}}
	session := s.start(transport, secrets.configure(config))
	if err := session.HandshakeContext(ctx); err != nil {
		return nil, fmt.Errorf("TLS handshake with %s: %w", conn.RemoteAddr(), err)
	}
	state := session.ConnectionState()
	c := newTLSConn(conn, raw, &state)
	c.sendKey, err = deriveKey(state.CipherSuite, secrets[s.sendLabel])
	if err != nil {
		return nil, err
	}
	c.receiveKey, err = deriveKey(state.CipherSuite, secrets[s.receiveLabel])
	if err != nil {
		return nil, err
	}
	if state.CipherSuite == tls.TLS_CHACHA20_POLY1305_SHA256 {
		c.records = newLibraryRecords(session, transport)
		return c, nil
	}
	c.records, err = newGCMRecords(c.sendKey, c.receiveKey)
	return c, err
}

func rawOf(conn net.Conn) (syscall.RawConn, error) {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return nil, fmt.Errorf("a connection of type %T is not a socket", conn)
	}
	return socket.SyscallConn()
}

// secretLog collects one connection's traffic secrets in memory, by label.
type secretLog map[string][]byte

// configure returns a copy of config that reports to the log.
func (l secretLog) configure(config *tls.Config) *tls.Config {
	if config == nil {
		return nil
	}
	config = config.Clone()
	config.KeyLogWriter, config.MinVersion, config.DynamicRecordSizingDisabled = l, tls.VersionTLS13, true
	config.SessionTicketsDisabled = true // sending a ticket would use the first record's nonce
	if choose := config.GetConfigForClient; choose != nil {
		config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			chosen, err := choose(hello)
			return l.configure(chosen), err
		}
	}
	return config
}

// Write takes one line: a label, the client's random value and a secret.
func (l secretLog) Write(line []byte) (_ int, err error) {
	if fields := strings.Fields(string(line)); len(fields) == 3 {
		l[fields[0]], err = hex.DecodeString(fields[2])
	}
	return len(line), err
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
