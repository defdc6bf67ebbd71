package process

import (
	"context"
	"errors"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/gabion-storage/gabion/server/block"
)

// How a server enters a cluster: it asks which one that is, then registers there,
// and only then has a log and listens for Raft. Under the name of a voter an empty
// directory must not even listen: it would answer for what that voter acknowledged.

// ContactTimeout bounds one try to learn something of a cluster that may not be there.
const ContactTimeout = 3 * time.Second

const (
	minRetryDelay = 50 * time.Millisecond
	MaxRetryDelay = 2 * time.Second
	CallTimeout   = 10 * time.Second
)

// Retry calls f until it succeeds, is refused for good, or ctx ends.
func Retry(ctx context.Context, f func() error) error {
	delays := backoff.ExponentialBackOff{InitialInterval: minRetryDelay, Multiplier: 2, MaxInterval: MaxRetryDelay}
	for {
		err := f()
		if !Transient(err) {
			return err
		}
		select {
		case <-ctx.Done():
			return errors.Join(err, context.Cause(ctx))
		case <-time.After(delays.NextBackOff()):
		}
	}
}

// Transient reports whether the same call may succeed later.
func Transient(err error) bool {
	return errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrShutdown) || errors.Is(err, block.ErrUnknown) ||
		errors.Is(err, context.DeadlineExceeded)
}

func Sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
