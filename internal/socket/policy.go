package socket

import "crypto/tls"

// DialPolicy decides how outgoing connections are secured. It is safe for concurrent use.
type DialPolicy interface {
	// ClientTLS returns the configuration of a new connection, which the caller may modify. Nil
	// means a plain connection. After an error, no connection may be made.
	ClientTLS() (*tls.Config, error)
	// Changed returns a channel that is closed when the policy's answers may have changed.
	Changed() <-chan struct{}
}

// PlainNBDPolicy is a DialPolicy that can return NBD connections from TLS to plain. A nil
// configuration alone does not do that, because a process that lacks its credentials has one too.
type PlainNBDPolicy interface {
	DialPolicy
	// PlainNBD reports whether the cluster's administrator has chosen plain NBD.
	PlainNBD() bool
}

// Policy decides which connections a server's port makes and accepts.
type Policy interface {
	DialPolicy
	// ServerTLS returns the configuration of an incoming handshake, or nil while TLS is off.
	ServerTLS() *tls.Config
	// Admit returns why a connection must not be used, or no longer. The state of a plain
	// connection is nil. Admit does not block.
	Admit(state *tls.ConnectionState) error
}

// Fixed returns a DialPolicy that never changes. A nil configuration means plain connections.
func Fixed(config *tls.Config) DialPolicy { return fixed{config} }

type fixed struct{ config *tls.Config }

func (f fixed) ClientTLS() (*tls.Config, error) { return f.config.Clone(), nil }
func (fixed) Changed() <-chan struct{}          { return nil }
