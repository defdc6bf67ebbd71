package relay

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/nbd/internal/relaywire"
)

// renewPause is the interval between tries to replace a connection.
const renewPause = 100 * time.Millisecond

// renew has the stream replace a working connection that lacks TLS or has worn out its keys. It
// runs until ctx ends.
func (d *device) renew(ctx context.Context, stream relaywire.Stream) {
	d.awaitOutdated(ctx)
	d.mu.Lock()
	last := d.cookie
	d.mu.Unlock()
	for ctx.Err() == nil {
		// New requests wait for the replacement, so it must not wait for a parked write or for
		// the metadata service.
		if d.answeredUpTo(last) && d.describable(ctx) {
			stream.Reopen()
		}
		select {
		case <-time.After(renewPause):
		case <-ctx.Done():
		}
	}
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
	ctx, cancel := context.WithTimeout(ctx, minTry)
	defer cancel()
	_, err := d.look(ctx)
	return err == nil
}
