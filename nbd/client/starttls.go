package client

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// Upgrade runs the client's side of a TLS handshake on conn, and returns the connection that
// carries the plaintext from then on. It may modify config. No byte of conn has been read ahead.
type Upgrade func(ctx context.Context, conn net.Conn, config *tls.Config) (net.Conn, error)

// Negotiate opens t.Export on conn, and returns the connection in the transmission phase. Pass
// structured = false for a kernel device, which needs simple replies. ctx bounds the handshake; conn has
// no deadline afterwards. Errors wrap *RefusedError, ErrProtocol, or block.ErrUnavailable together with
// conn's error. After an error, the caller closes conn.
//
// If t.TLS returns a configuration, the first option is STARTTLS, and upgrade makes the returned
// connection. Negotiate never falls back to a plain connection. Every failure of TLS is
// block.ErrUnavailable, because a renewed certificate may cure it.
func Negotiate(ctx context.Context, conn net.Conn, t Target, structured bool, upgrade Upgrade) (net.Conn, Export, error) {
	h := handshake{conn: conn, target: t, greeted: func() {}, upgrade: upgrade}
	return h.do(ctx, structured)
}

// startTLS upgrades the connection if the target's policy says so.
func (h *handshake) startTLS(ctx context.Context) error {
	if h.target.TLS == nil {
		return nil
	}
	config, err := h.target.TLS.ClientTLS()
	switch {
	case err != nil:
		return tlsFailure(err)
	case config == nil:
		return nil
	case h.upgrade == nil:
		return fmt.Errorf("%w: the target needs TLS: call Negotiate with an Upgrade", block.ErrUnsupported)
	}
	if err := h.option(wire.OptStartTLS, nil, nothing); err != nil {
		return tlsFailure(err)
	}
	secured, err := h.upgrade(ctx, h.conn, config)
	if err != nil {
		return tlsFailure(err)
	}
	h.conn = secured
	return nil
}

// tlsFailure keeps only the text of its cause, whose sentinel would be taken for a verdict on the
// attachment.
func tlsFailure(cause error) error { return fmt.Errorf("%w: TLS: %v", block.ErrUnavailable, cause) }

func refusedWith(err error, code uint32) bool {
	var r *RefusedError
	return errors.As(err, &r) && r.Code == code
}
