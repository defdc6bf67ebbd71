package wait

import (
	"context"
	"time"
)

// Until calls done at once and after every pause, until it returns true. It returns false if ctx
// ends first.
func Until(ctx context.Context, pause time.Duration, done func() bool) bool {
	for !done() {
		if !Sleep(ctx, pause) {
			return false
		}
	}
	return true
}

// Within is like Until, but also gives up after limit.
func Within(ctx context.Context, limit, pause time.Duration, done func() bool) bool {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	return Until(ctx, pause, done)
}

// For calls f on another goroutine and waits for it. If ctx ends first, it returns false and leaves
// f running.
func For(ctx context.Context, f func()) bool {
	done := make(chan struct{})
	go func() { defer close(done); f() }()
	select {
	case <-done:
		return true
	case <-ctx.Done():
		return false
	}
}
