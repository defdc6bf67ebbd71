// Package alive tells a slow NBD server from a dead one, for kernel devices and relays. A server is
// dead only if it sends nothing on any connection and greets no new one. See "Slow or dead" in
// nbd/DESIGN.md.
package alive

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	// BrokenAfter is when a connection that should deliver bytes, and does not, is given up although
	// its server lives. TCP has then retransmitted five times, which a full link rarely causes.
	BrokenAfter = 10 * time.Second

	askAfter   = 750 * time.Millisecond // without input; longer than a keepalive's interval
	askEvery   = 200 * time.Millisecond // at most, per server
	askTimeout = 3 * time.Second
	// A server is dead when this many questions are open. Each is a new connection, so a lost packet
	// costs only one. Counting them, not time, keeps a stall of the client from looking like death.
	questions = 5
	// acceptPause is longer than a running server leaves a burst of connections in its listen queue.
	acceptPause = 1100 * time.Millisecond

	replacedEvery = time.Second
	greetingSize  = 18
)

// The reasons for giving a server up.
var (
	ErrSilent   = fmt.Errorf("%w: the server sends nothing and greets no new connection", block.ErrUnavailable)
	ErrReplaced = fmt.Errorf("%w: another server is the primary now", block.ErrUnavailable)
)

// Servers holds the signs of life of the servers that one process uses. It is safe for concurrent
// use.
type Servers struct {
	ctx    context.Context
	greet  func(ctx context.Context, address string) error
	asking wait.Group

	mu sync.Mutex
	of map[string]*server // by address
}

type server struct {
	heard   time.Time            // a byte last arrived from it
	drained time.Time            // its kernel last acknowledged part of a backlog
	asked   [questions]time.Time // the latest questions, oldest first
	// connected has the open questions whose connection is established: by the time of the question,
	// the time at which its greeting is overdue.
	connected map[time.Time]time.Time
}

// ignores reports whether the server accepts connections without greeting them. It considers the
// questions that were asked at or after since.
func (v *server) ignores(since, now time.Time) bool {
	overdue, longest := 0, time.Duration(0)
	for asked, due := range v.connected {
		if !asked.Before(since) && !now.Before(due) {
			overdue, longest = overdue+1, max(longest, now.Sub(asked))
		}
	}
	return overdue >= questions && longest >= acceptPause
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// New returns Servers that asks with greet, until ctx ends.
func New(ctx context.Context, greet func(ctx context.Context, address string) error) *Servers {
	return &Servers{ctx: ctx, greet: greet, of: map[string]*server{}}
}

// Wait waits for the open questions. It returns false if ctx ends first.
func (s *Servers) Wait(ctx context.Context) bool { return s.asking.Wait(ctx) }

// at is called with mu held.
func (s *Servers) at(address string) *server {
	if s.of[address] == nil {
		s.of[address] = &server{connected: map[time.Time]time.Time{}}
	}
	return s.of[address]
}

// Heard records that a server has sent bytes on some connection.
func (s *Servers) Heard(address string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.at(address).heard = time.Now()
}

// Drained records that a server has acknowledged part of a backlog. That proves the path, but not
// the process, whose kernel acknowledges until the receive buffer is full.
func (s *Servers) Drained(address string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.at(address).drained = time.Now()
}

// HeardSince reports whether a server has sent a byte or acknowledged a backlog after t.
func (s *Servers) HeardSince(address string, t time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	v := s.at(address)
	return later(v.heard, v.drained).After(t)
}

// Dead reports whether a server is dead, to a caller that has waited for it without input since
// quiet. It does not block, and must be called every stall.Tick, because it asks the server meanwhile.
func (s *Servers) Dead(address string, quiet time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	v, now := s.at(address), time.Now()
	if quiet = later(quiet, v.heard); now.Sub(quiet) < askAfter {
		return false
	}
	if now.Sub(v.asked[questions-1]) >= askEvery {
		copy(v.asked[:], v.asked[1:])
		v.asked[questions-1] = now
		s.asking.Go(func() { s.ask(address, now) })
	}
	// While a backlog drains, the path is full and may lose or delay the questions themselves.
	return v.asked[0].Sub(later(quiet, v.drained)) >= askAfter || v.ignores(quiet.Add(askAfter), now)
}

func (s *Servers) ask(address string, began time.Time) {
	ctx, cancel := context.WithTimeout(s.ctx, askTimeout)
	defer cancel()
	err := s.greet(context.WithValue(ctx, connectHook{}, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		// The greeting takes one more round trip. Allow for two.
		s.at(address).connected[began] = time.Now().Add(2 * time.Since(began))
	}), address)
	s.mu.Lock()
	defer s.mu.Unlock()
	v := s.at(address)
	delete(v.connected, began)
	if err == nil {
		v.heard = time.Now()
	}
}

// connectHook is the context key of the function that connected calls. The context carries it
// because a kernel.Dialer stands between Servers and Greet.
type connectHook struct{}

// connected reports that the connection of ctx's question is established.
func connected(ctx context.Context) {
	if hook, ok := ctx.Value(connectHook{}).(func()); ok {
		hook()
	}
}

// Open runs a handshake, however long it takes. It cancels the handshake if the server is dead, or
// if replaced, which may block, reports that the volume has another primary. The address of the
// caller's own process is "".
func (s *Servers) Open(ctx context.Context, address string, replaced func(context.Context) bool, handshake func(context.Context) error) error {
	watched, cancel := context.WithCancelCause(ctx)
	var watching sync.WaitGroup
	defer watching.Wait()
	defer cancel(nil)
	watching.Go(func() {
		for began := time.Now(); address != "" && wait.Sleep(watched, stall.Tick); {
			if s.Dead(address, began) {
				cancel(ErrSilent)
			}
		}
	})
	watching.Go(func() {
		for wait.Sleep(watched, replacedEvery) {
			if replaced(watched) {
				cancel(ErrReplaced)
			}
		}
	})
	err := handshake(watched)
	cause := context.Cause(watched)
	if err != nil && (errors.Is(cause, ErrSilent) || errors.Is(cause, ErrReplaced)) {
		return fmt.Errorf("opening the volume at %q: %w", address, cause)
	}
	return err
}

// Greet returns nil if the server at an address sends its greeting. A running server does so at
// once, whatever its disks do.
func Greet(ctx context.Context, address string) error {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	defer func() { _ = conn.Close() }()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	connected(ctx)
	// Unread bytes would turn the close into a reset, which the server logs.
	if _, err := io.CopyN(io.Discard, conn, greetingSize); err != nil {
		return fmt.Errorf("%w: the server at %s accepted the connection but sent no greeting", block.ErrUnavailable, address)
	}
	return nil
}
