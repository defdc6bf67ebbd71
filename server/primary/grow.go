package primary

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/wait"
)

// briefWait bounds the waits of a new connection for a pending ConfirmSize, and of BLOCK_STATUS for
// a lease.
const briefWait = time.Second

// beginResize marks a ConfirmSize as pending until the returned function is called.
func (v *volume) beginResize() (end func()) {
	ch := make(chan struct{})
	v.mu.Lock()
	v.resizing = ch
	v.mu.Unlock()
	return func() {
		v.mu.Lock()
		v.resizing = nil
		v.mu.Unlock()
		close(ch)
	}
}

// awaitSize waits for a pending ConfirmSize. A resize call returns when the command is applied,
// slightly before this server learns of it, and its caller expects a new connection to see the new
// size. The wait is bounded, so connections succeed without the metadata service.
func (v *volume) awaitSize(ctx context.Context) {
	v.mu.Lock()
	ch := v.resizing
	v.mu.Unlock()
	if ch != nil {
		wait.SleepOr(ctx, briefWait, ch)
	}
}
