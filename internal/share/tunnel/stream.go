package tunnel

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
)

// splice copies in both directions until one ends, and closes both connections.
func splice(a, b net.Conn) {
	done := make(chan struct{})
	forward := func(to, from net.Conn) {
		_, _ = io.Copy(to, from) // the kernel's NFS client reconnects whatever the cause
		_, _ = a.Close(), b.Close()
	}
	go func() { defer close(done); forward(a, b) }()
	forward(b, a)
	<-done
}

// stream is a TLS connection whose Close never waits for the peer.
type stream struct {
	*tls.Conn
	sent int64 // in bytes, counting each write as at least one full record
}

// maxSent keeps a key below RFC 8446's limit for AES-GCM, 2^24.5 records of 16 KiB. The kernel's
// NFS client then reconnects, and repeats its requests.
const (
	record  = 16 << 10
	maxSent = record << 23
)

func (s *stream) Write(b []byte) (int, error) {
	if s.sent >= maxSent {
		return 0, errors.New("the connection needs new keys")
	}
	s.sent += int64(max(len(b), record))
	return s.Conn.Write(b)
}

func secure(raw net.Conn, side func(net.Conn, *tls.Config) *tls.Conn, config *tls.Config) *stream {
	return &stream{Conn: side(raw, config)}
}

func (s *stream) Close() error { return s.NetConn().Close() }
