// Package apiclient is what commands and daemons add to a client of the metadata API: connecting,
// retries, watches, paging, and the NBD addresses of an attachment.
package apiclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v7"
	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// connectTimeout is how long a starting server may take to listen.
const connectTimeout = 2 * time.Second

// WithLimit is like context.WithTimeout, but a limit of 0 is none.
func WithLimit(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	if limit <= 0 {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, limit)
}

// WithClient runs f with a client of the comma-separated metadata servers. A timeout of 0 is none.
// It calls secure only once a server listens, because a starting server may supply the credentials.
func WithClient(ctx context.Context, servers string, timeout time.Duration, secure func(context.Context) ([]grpc.DialOption, error), f func(context.Context, *client.Client) error) error {
	ctx, cancel := WithLimit(ctx, timeout)
	defer cancel()
	if err := process.CheckServers("--server", servers); err != nil {
		return err
	}
	addresses := strings.Split(servers, ",")
	if err := awaitListener(ctx, addresses, new(net.Dialer).DialContext); err != nil {
		return err
	}
	options, err := secure(ctx)
	if err != nil {
		return err
	}
	c, err := client.Dial(addresses, options...)
	if err != nil {
		return err
	}
	defer c.Close()
	return f(ctx, c)
}

// awaitListener fails early if no server listens, whereas the client would retry for the whole
// --timeout. It dials all addresses at once, so one that drops packets does not hide the others.
func awaitListener(ctx context.Context, addresses []string, dial func(ctx context.Context, network, address string) (net.Conn, error)) error {
	contact, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	errs := make([]error, len(addresses))
	var dials sync.WaitGroup
	for i, address := range addresses {
		dials.Go(func() {
			for errs[i] == nil || contact.Err() == nil {
				c, err := dial(contact, "tcp", strings.TrimSpace(address))
				if err == nil {
					errs[i] = c.Close()
					cancel()
					return
				}
				errs[i] = cmp.Or(errs[i], err) // the last error is only the deadline
				wait.Sleep(contact, 50*time.Millisecond)
			}
		})
	}
	dials.Wait()
	switch {
	case slices.Contains(errs, nil):
		return nil
	case errors.Is(ctx.Err(), context.Canceled):
		return ctx.Err()
	case ctx.Err() != nil && os.IsTimeout(errs[0]): // not refused: more time may help
		return fmt.Errorf("%w: no metadata server answers at %s: %w", block.ErrUnavailable, strings.Join(addresses, ", "), ctx.Err())
	}
	return fmt.Errorf("%w: no metadata server listens at %s: start `gabion server`, or name one with --server or GABION_SERVER (%v)",
		block.ErrUnavailable, strings.Join(addresses, ", "), errs[0])
}

// ContactTimeout bounds one attempt to contact a service that may be down.
const ContactTimeout = 3 * time.Second

const (
	minRetryDelay = 50 * time.Millisecond
	MaxRetryDelay = 2 * time.Second
	CallTimeout   = 10 * time.Second
)

// Retry calls f with exponential backoff until it succeeds, fails permanently, or ctx ends.
func Retry(ctx context.Context, f func() error) error {
	delays := backoff.ExponentialBackOff{InitialInterval: minRetryDelay, Multiplier: 2, MaxInterval: MaxRetryDelay}
	for {
		err := f()
		if !Transient(err) {
			return err
		}
		if !wait.Sleep(ctx, delays.NextBackOff()) {
			return errors.Join(err, context.Cause(ctx))
		}
	}
}

// Transient reports whether the same call may succeed later.
func Transient(err error) bool {
	return errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrShutdown) || errors.Is(err, block.ErrUnknown) ||
		errors.Is(err, context.DeadlineExceeded)
}

// Leaderless reports whether no leader confirmed a status. Its counts of live nodes and disks, and
// its space, then mean nothing.
func Leaderless(r *metapb.GetStatusResponse) bool {
	return slices.ContainsFunc(r.GetCauses(), func(c *metapb.Cause) bool { return c.GetKind() == "NoQuorum" })
}
