package kernel

import (
	"context"

	"github.com/gabion-storage/gabion/nbd/client"
)

// Dialer opens sessions at servers.
type Dialer interface {
	// Dial connects to a server and opens an export with simple replies, so that the socket can be
	// passed to the kernel. With t.TLS, the kernel encrypts it. ctx bounds both steps. Errors are
	// those of client.Negotiate, or wrap block.ErrUnavailable or, if the kernel lacks TLS,
	// block.ErrPrecondition.
	Dial(ctx context.Context, t client.Target) (Socket, client.Export, error)
	// Reach returns nil if the server at an address sends an NBD greeting.
	Reach(ctx context.Context, address string) error
}
