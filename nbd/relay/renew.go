package relay

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	renewPause  = 100 * time.Millisecond // between tries to replace a connection
	parkedAfter = 5 * time.Second        // a request that takes longer counts as parked
	lookTime    = 3 * time.Second        // for the metadata service
)

// renew has the stream replace a working connection that lacks TLS or has worn out its keys. It
// runs until ctx ends.
func (d *device) renew(ctx context.Context) {
	d.awaitOutdated(ctx)
	for ; ctx.Err() == nil; wait.Sleep(ctx, renewPause) {
		// New requests wait for the replacement, so it must not wait for the metadata service or
		// for a parked write.
		if d.describable(ctx) && d.awaitAnswers(ctx) {
			d.stream.Reopen()
		}
	}
}

// awaitAnswers waits for the requests sent so far. It returns false if one seems to be parked.
func (d *device) awaitAnswers(ctx context.Context) bool {
	d.mu.Lock()
	last := d.cookie
	d.mu.Unlock()
	return wait.Within(ctx, parkedAfter, renewPause, func() bool { return d.answeredUpTo(last) }) && ctx.Err() == nil
}

// awaitOutdated returns when the connection should be replaced, or ctx ends.
func (d *device) awaitOutdated(ctx context.Context) {
	policy := d.conn.policy
	for changed := policy.Changed(); !d.conn.lacksTLS(); changed = policy.Changed() {
		select {
		case <-changed:
		case <-d.conn.worn:
			return
		case <-ctx.Done():
			return
		}
	}
}

func (d *device) answeredUpTo(last uint64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	for cookie := range d.sent {
		if cookie <= last {
			return false
		}
	}
	return true
}

func (d *device) describable(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, lookTime)
	defer cancel()
	_, err := d.look(ctx)
	return err == nil
}
