package relay

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/nbd/internal/relaywire"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// renewPause is the interval between tries to replace a connection.
	renewPause = 100 * time.Millisecond
	// requestOverhead bounds the bytes of headers that a request or its reply adds to a connection.
	requestOverhead = 64
)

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
		case <-d.worn:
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

// wear charges a batch and its replies to the connection's keys. Called with out held.
func (d *device) wear(batch []*block.Request) {
	if d.conn.secured == nil || d.keyBytes <= 0 {
		return
	}
	for _, r := range batch {
		if d.keyBytes -= requestOverhead; r.Op == block.OpRead || r.Op == block.OpWrite {
			d.keyBytes -= r.Length
		}
	}
	if d.keyBytes <= 0 {
		close(d.worn)
	}
}
