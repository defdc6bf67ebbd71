package primary

import (
	"context"
	"time"
)

// settleTime bounds how long a new connection waits for a size that is being committed.
const settleTime = time.Second

// settle says that a size is being committed, until the returned function is called.
func (v *volume) settle() (settled func()) {
	ch := make(chan struct{})
	v.mu.Lock()
	v.settling = ch
	v.mu.Unlock()
	return func() {
		v.mu.Lock()
		v.settling = nil
		v.mu.Unlock()
		close(ch)
	}
}

// awaitSize waits for a size that is being committed: whoever asked for the growth is
// answered when the state machine has it, which is a moment before this server hears of it,
// and expects to find it by a new connection. Without the metadata service connections go on.
func (v *volume) awaitSize(ctx context.Context) {
	v.mu.Lock()
	ch := v.settling
	v.mu.Unlock()
	if ch == nil {
		return
	}
	t := time.NewTimer(settleTime)
	defer t.Stop()
	select {
	case <-ch:
	case <-t.C:
	case <-ctx.Done():
	}
}
