package apiclient

import (
	"context"
	"errors"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/server/block"
)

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
