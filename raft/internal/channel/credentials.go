package channel

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync/atomic"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

// Credentials are a client's credentials.TransportCredentials. They ask the policy at every
// handshake.
type Credentials struct {
	Policy  socket.DialPolicy
	failure atomic.Pointer[HandshakeError] // of the last handshake; gRPC's state omits it
}

// ClientHandshake implements credentials.TransportCredentials.
func (c *Credentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.handshake(ctx, authority, raw)
	if err != nil {
		c.failure.Store(&HandshakeError{authority, err})
		return nil, nil, err
	}
	c.failure.Store(nil)
	return conn, info, nil
}

func (c *Credentials) handshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	config, err := c.Policy.ClientTLS()
	if err != nil {
		return nil, nil, err
	}
	if config == nil {
		return insecure.NewCredentials().ClientHandshake(ctx, authority, raw)
	}
	config.NextProtos = []string{"h2"}
	conn, err := socket.Upgrade(ctx, raw, config)
	return conn, credentials.TLSInfo{}, err
}

// ServerHandshake implements credentials.TransportCredentials.
func (*Credentials) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.ErrUnsupported
}

// Info implements credentials.TransportCredentials.
func (*Credentials) Info() credentials.ProtocolInfo { return credentials.ProtocolInfo{} }

// Clone implements credentials.TransportCredentials.
func (c *Credentials) Clone() credentials.TransportCredentials { return c }

// OverrideServerName implements credentials.TransportCredentials.
func (*Credentials) OverrideServerName(string) error { return errors.ErrUnsupported }

// HandshakeError is why a connection could not be secured.
type HandshakeError struct {
	address string
	cause   error
}

// Error omits the local address, which varies, because callers log each new text.
func (e *HandshakeError) Error() string {
	if e.plainServer() {
		return "the server at " + e.address + " does not speak TLS: check the address; if TLS is off in that cluster, connect without credentials"
	}
	if op, ok := errors.AsType[*net.OpError](e.cause); ok {
		return "TLS handshake: " + op.Err.Error()
	}
	return e.cause.Error()
}

func (e *HandshakeError) plainServer() bool { return errors.As(e.cause, new(tls.RecordHeaderError)) }

// definite reports whether the same handshake would fail again.
func (e *HandshakeError) definite() bool {
	return e.plainServer() || errors.Is(e.cause, block.ErrPermission) || errors.As(e.cause, new(*tls.CertificateVerificationError))
}
