package socket

import (
	"context"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/tls"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"net"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"
)

// Secure applies a server's policy to an outgoing connection, which it closes on failure. It returns a
// *TLSConn, or conn itself if the policy is nil or asks for a plain connection.
//
// The policy must admit the TLS peer, and the connection ends when it no longer does.
func Secure(ctx context.Context, conn net.Conn, policy Policy) (_ net.Conn, err error) {
	if policy == nil {
		return conn, nil
	}
	defer func() {
		if err != nil {
			_ = conn.Close()
		}
	}()
	config, err := policy.ClientTLS()
	if err != nil {
		return nil, err
	}
	if config == nil {
		return conn, nil
	}
	secured, err := clientHandshake(ctx, conn, config)
	if err != nil {
		return nil, err
	}
	if err := policy.Admit(secured.State()); err != nil {
		return nil, err
	}
	secured.unwatch = Watch(policy, func() {
		if policy.Admit(secured.State()) != nil {
			_ = conn.Close()
		}
	})
	return secured, nil
}

// Upgrade runs TLS on a client's connection, which it closes on failure. It returns a *TLSConn. Only
// config decides which peer is accepted.
func Upgrade(ctx context.Context, conn net.Conn, config *tls.Config) (net.Conn, error) {
	secured, err := clientHandshake(ctx, conn, config.Clone())
	if err != nil {
		_ = conn.Close()
		return nil, err
	}
	return secured, nil
}

func clientHandshake(ctx context.Context, conn net.Conn, config *tls.Config) (*TLSConn, error) {
	secrets := secretLog{}
	config.KeyLogWriter = secrets
	c, err := handshake(ctx, conn, config, tls.Client)
	if err != nil {
		return nil, err
	}
	c.maxUsage = maxKeyUsage
	if c.sendKey, err = deriveKey(c.state.CipherSuite, secrets["CLIENT_TRAFFIC_SECRET_0"]); err != nil {
		return nil, err
	}
	c.receiveKey, err = deriveKey(c.state.CipherSuite, secrets["SERVER_TRAFFIC_SECRET_0"])
	return c, err
}

// Watch calls check on a new goroutine, at once and after every change of the policy. The function
// stop waits for that goroutine, and may be called again.
func Watch(policy DialPolicy, check func()) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		for ctx.Err() == nil {
			changed := policy.Changed()
			check()
			select {
			case <-changed:
			case <-ctx.Done():
			}
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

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

// The record sizes of RFC 8446, section 5, in bytes.
const (
	headerSize  = 5
	minOverhead = headerSize + 1 + 16 // with the content type and the tag
	maxContent  = 16 << 10
	maxRecord   = headerSize + maxContent + 256
)

// recordSize returns the size of a record, including its header.
func recordSize(header []byte) int { return headerSize + int(binary.BigEndian.Uint16(header[3:])) }

var errKeyUpdates = errors.New("tls: the peer requested too many key updates")

// wire is the transport of an established tls.Conn. It exchanges ciphertext in memory, and leaves
// the system calls to the TLSConn.
type wire struct {
	net.Conn
	input []byte

	mu     sync.Mutex // the reader writes too: alerts, and answers to key updates
	output []byte
}

// Read reports the end of the input as a timeout, which a tls.Conn survives.
func (w *wire) Read(p []byte) (int, error) {
	if len(w.input) == 0 {
		return 0, os.ErrDeadlineExceeded
	}
	n := copy(p, w.input)
	w.input = w.input[n:]
	return n, nil
}

func (w *wire) Write(p []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.output) > 2*batchSize {
		return 0, errKeyUpdates
	}
	w.output = append(w.output, p...)
	return len(p), nil
}

func (*wire) SetWriteDeadline(time.Time) error { return nil }

// collectIn moves the output to buf, until the next take.
func (w *wire) collectIn(buf []byte) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.output = append(buf[:0], w.output...)
}

func (w *wire) take() (output []byte) {
	w.mu.Lock()
	defer w.mu.Unlock()
	output, w.output = w.output, nil
	return output
}

const (
	// KeyLimit is the Usage at which a connection should be replaced, because crypto/tls never
	// starts a key update. It equals 2^24 full records.
	KeyLimit = 256 << 30
	// maxKeyUsage ends an outgoing connection before the 2^24.5 full records that RFC 8446, section
	// 5.5, allows for AES-GCM.
	maxKeyUsage = 352 << 30

	nonceSize = 12
)

var errKeyWorn = errors.New("tls: the connection has reached the limit of its keys; reconnect")

// TrafficKey lets the kernel protect one direction of a TLS 1.3 connection.
type TrafficKey struct{ Key, IV []byte }

// secretLog collects one connection's traffic secrets in memory, by label.
type secretLog map[string][]byte

// Write takes one line of the NSS key log format: a label, the client's random value and a secret.
func (l secretLog) Write(line []byte) (_ int, err error) {
	if fields := strings.Fields(string(line)); len(fields) == 3 {
		l[fields[0]], err = hex.DecodeString(fields[2])
	}
	return len(line), err
}

// deriveKey implements RFC 8446, section 7.3.
func deriveKey(suite uint16, secret []byte) (TrafficKey, error) {
	var digest func() hash.Hash
	var keySize int
	switch suite {
	case tls.TLS_AES_128_GCM_SHA256:
		digest, keySize = sha256.New, 16
	case tls.TLS_AES_256_GCM_SHA384:
		digest, keySize = sha512.New384, 32
	case tls.TLS_CHACHA20_POLY1305_SHA256:
		digest, keySize = sha256.New, 32
	}
	if digest == nil || len(secret) != digest().Size() {
		return TrafficKey{}, fmt.Errorf("tls: no traffic secret for %s", tls.CipherSuiteName(suite))
	}
	var failure error
	expand := func(label string, size int) []byte {
		label = "tls13 " + label
		info := string([]byte{0, byte(size), byte(len(label))}) + label + "\x00"
		value, err := hkdf.Expand(digest, secret, info, size)
		failure = errors.Join(failure, err)
		return value
	}
	key := TrafficKey{Key: expand("key", keySize), IV: expand("iv", nonceSize)}
	return key, failure
}
