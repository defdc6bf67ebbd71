// Package wait has the pauses and waits that a context can cancel.
package wait

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// Sleep waits for d, or until ctx ends. It reports whether ctx is still live.
func Sleep(ctx context.Context, d time.Duration) bool { return SleepOr(ctx, d, nil) }

// SleepOr is like Sleep, but also returns when it can receive from wake.
func SleepOr(ctx context.Context, d time.Duration, wake <-chan struct{}) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-wake:
	case <-timer.C:
	}
	return ctx.Err() == nil
}

// Every calls f at a fixed rate, first after one period, until ctx ends.
func Every(ctx context.Context, period time.Duration, f func()) {
	tick := time.NewTicker(period)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			f()
		}
	}
}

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

// Group counts unfinished work. Unlike with a sync.WaitGroup, work may begin at any time, also while
// the count is zero and another goroutine waits. The zero value is an empty group.
type Group struct {
	count  atomic.Int64
	waited atomic.Bool // until the first Wait, Done takes no lock

	mu    sync.Mutex
	empty chan struct{} // closed and forgotten when the count reaches zero
}

// Add counts one piece of work, which Done ends.
func (g *Group) Add() { g.count.Add(1) }

// Done ends one piece of work.
func (g *Group) Done() {
	if g.count.Add(-1) > 0 || !g.waited.Load() {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.empty != nil {
		close(g.empty)
		g.empty = nil
	}
}

// Go counts f while it runs on a new goroutine.
func (g *Group) Go(f func()) {
	g.Add()
	go func() {
		defer g.Done()
		f()
	}()
}

// Wait waits until the group is empty. It returns false if ctx ends first.
func (g *Group) Wait(ctx context.Context) bool {
	g.waited.Store(true)
	for {
		g.mu.Lock()
		if g.empty == nil {
			g.empty = make(chan struct{})
		}
		empty := g.empty
		g.mu.Unlock()
		if g.count.Load() == 0 {
			return true
		}
		select {
		case <-empty:
		case <-ctx.Done():
			return false
		}
	}
}
