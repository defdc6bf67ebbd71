package lab

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
)

// repeatAfter is the retry interval of a call. A kubelet's initial backoff is not much longer.
const repeatAfter = 200 * time.Millisecond

// Repeat retries a call on transient errors until ctx ends, as an orchestrator does. It reports
// each error.
func (t *T) Repeat(ctx context.Context, what string, call func(context.Context) error) error {
	for {
		err := call(ctx)
		if err == nil || !passes(err) {
			return err
		}
		t.Logf("%s is called again after: %v", what, err)
		select {
		case <-time.After(repeatAfter):
		case <-ctx.Done():
			return err
		}
	}
}

// passes reports whether an error is transient: another call for the volume is in progress, a
// server is unavailable, a newly started plugin is not yet known, or a program has the device open,
// as the device manager briefly does after a change.
func passes(err error) bool {
	switch Code(err) {
	case codes.Aborted, codes.Unavailable, codes.DeadlineExceeded:
		return true
	case codes.NotFound:
		return strings.Contains(err.Error(), "has registered to use volumes")
	case InUse:
		return strings.Contains(err.Error(), "held open by")
	}
	return false
}
