package consensus

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"io"
	"net"
	"time"

	"github.com/gabion-storage/gabion/internal/socket"
)

// plainPolicy admits every connection and offers no TLS. A node without a Guard uses it to bound the
// connections that have not greeted.
type plainPolicy struct{}

func (plainPolicy) ClientTLS() (*tls.Config, error)  { return nil, nil }
func (plainPolicy) ServerTLS() *tls.Config           { return nil }
func (plainPolicy) Admit(*tls.ConnectionState) error { return nil }
func (plainPolicy) Changed() <-chan struct{}         { return nil }

// secure applies the policy to a dialled connection. A plain one is closed as soon as the policy
// dials TLS, because the library would keep it in its pool for ever.
func (s *stream) secure(raw net.Conn, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(s.dialling, timeout)
	defer cancel()
	policy := s.guard.Policy()
	conn, err := socket.Secure(ctx, raw, policy)
	if err != nil || conn != raw {
		return conn, err
	}
	return watchedConn{raw, socket.Watch(policy, func() {
		if config, _ := policy.ClientTLS(); config != nil {
			_ = raw.Close()
			s.switched()
		}
	})}, nil
}

type watchedConn struct {
	net.Conn
	unwatch func()
}

func (c watchedConn) Close() error {
	c.unwatch()
	return c.Conn.Close()
}

// refuse answers the peer's first call with the reason, so that the peer logs it.
// The library's answer is two MessagePack values: an error text and a response.
func refuse(conn net.Conn, reason error) {
	const string32, emptyMap = 0xdb, 0x80
	text := reason.Error()
	answer := binary.BigEndian.AppendUint32([]byte{string32}, uint32(len(text)))
	_, _ = conn.Write(append(append(answer, text...), emptyMap))
	if half, ok := conn.(interface{ CloseWrite() error }); ok && half.CloseWrite() == nil {
		_, _ = io.CopyN(io.Discard, conn, MaxCommand) // closing now would fail the peer's write first
	}
}
