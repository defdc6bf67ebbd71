package nbd

import (
	"context"
	"crypto/tls"
	"net"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// Exports resolves export names to devices. Many connections call it concurrently, always with a
// complete, well-formed name. Errors wrap block sentinels. The client sees their text, so it must
// name the cause and remedy, and must never contain a token.
type Exports interface {
	// Open resolves an export name (OPT_GO, OPT_EXPORT_NAME) for a stream. It may block until older
	// sessions are drained. ctx ends when the client disconnects, the server shuts down, or
	// Config.OpenTimeout expires. The stream may be closed through s before Open returns. The
	// server always releases a returned Device with Disconnect.
	Open(ctx context.Context, name string, s block.Stream) (block.Device, error)
	// Describe answers OPT_INFO and the metadata context options: it checks the name and opens no
	// session.
	Describe(ctx context.Context, name string) (block.Info, error)
}

// RemoteAddr implements block.Client.
func (c *conn) RemoteAddr() net.Addr {
	if c.client != nil {
		return c.client
	}
	return c.nc.RemoteAddr()
}

// Relayed implements block.Client.
func (c *conn) Relayed() bool { return c.relayed }

// TLSState implements block.Client.
func (c *conn) TLSState() *tls.ConnectionState {
	if c.secured == nil {
		return nil
	}
	return c.secured.State()
}

// Observer counts a connection's requests that passed validation. Both methods are called on the
// request path, from several goroutines: they must not block and should not allocate.
type Observer interface {
	// Started: n requests are about to be submitted. Each ends with one Finished.
	Started(n int)
	// Finished: a request's reply is about to be sent, or its connection ended first (err wraps
	// block.ErrShutdown). bytes is the request's length, latency counts from the time it was
	// parsed.
	Finished(op block.Op, bytes int64, latency time.Duration, err error)
}
