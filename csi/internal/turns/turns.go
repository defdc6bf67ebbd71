// Package turns limits how many calls work on one key at a time.
package turns

import (
	"context"
	"sync"
)

// Set gives each key to a limited number of calls at a time. The zero value gives it to one call,
// and lets any number wait. It is safe for concurrent use.
type Set struct {
	Width     int // the calls that may hold one key; 0 means 1
	MaxInLine int // the calls that may hold or wait for one key; 0 means no limit

	mu    sync.Mutex
	lines map[string]*line // for keys that a call holds or waits for
}

type line struct {
	taken  chan struct{} // has one element for each call that holds the key
	inLine int
}

// Take waits for a turn, which done ends. It fails if the line is full, or if ctx ends while it waits.
func (s *Set) Take(ctx context.Context, key string) (done func(), ok bool) {
	l := s.join(key)
	if l == nil {
		return nil, false
	}
	done = func() { <-l.taken; s.leave(key, l) }
	select {
	case l.taken <- struct{}{}: // a free turn takes precedence over ctx
		return done, true
	default:
	}
	select {
	case l.taken <- struct{}{}:
		return done, true
	case <-ctx.Done():
		s.leave(key, l)
		return nil, false
	}
}

// Try is like Take, but does not wait.
func (s *Set) Try(key string) (done func(), ok bool) {
	ended, cancel := context.WithCancel(context.Background())
	cancel()
	return s.Take(ended, key)
}

func (s *Set) join(key string) *line {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.lines == nil {
		s.lines = map[string]*line{}
	}
	l := s.lines[key]
	if l == nil {
		l = &line{taken: make(chan struct{}, max(s.Width, 1))}
		s.lines[key] = l
	} else if l.inLine == s.MaxInLine {
		return nil
	}
	l.inLine++
	return l
}

func (s *Set) leave(key string, l *line) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if l.inLine--; l.inLine == 0 {
		delete(s.lines, key)
	}
}
