package socket

import (
	"context"
	"crypto/tls"
	"net"
	"sync"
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
