package wait

import (
	"context"
	"sync"
	"sync/atomic"
)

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
