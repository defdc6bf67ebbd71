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
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// Tick is how often a client samples a connection on which it awaits a reply.
	Tick = 250 * time.Millisecond
	// BrokenAfter is when a connection that should deliver bytes, and does not, is given up although
	// its server lives. TCP has then retransmitted five times, which a full link rarely causes.
	BrokenAfter = 10 * time.Second

	askAfter   = 750 * time.Millisecond // without input; longer than a keepalive's interval
	askEvery   = 200 * time.Millisecond // at most, per server
	askTimeout = 3 * time.Second
	// A server is dead when this many questions are open. Each is a new connection, so a lost packet
	// costs only one. Counting them, not time, keeps a stall of the client from looking like death.
	questions = 5

	replacedEvery = time.Second
	greetingSize  = 18
)

// The reasons for giving a server up.
var (
	ErrSilent   = fmt.Errorf("%w: the server makes no progress and greets no new connection", block.ErrUnavailable)
	ErrReplaced = fmt.Errorf("%w: another server is the primary now", block.ErrUnavailable)
)

// Servers holds the signs of life of the servers that one process uses. It is safe for concurrent
// use.
type Servers struct {
	ctx    context.Context
	greet  func(ctx context.Context, address string) error
	asking sync.WaitGroup

	mu sync.Mutex
	of map[string]*server // by address
}

type server struct {
	heard   time.Time // its process last sent a byte
	drained time.Time // its kernel last acknowledged part of a backlog
	asked   latest
	ignored latest // questions that its kernel accepted, and whose greeting was then overdue
}

// latest holds the start times of the last few questions.
type latest [questions]time.Time

func (l *latest) add(t time.Time) {
	copy(l[:], l[1:])
	l[questions-1] = t
}

// allFollow reports whether every question was asked because of a silence that began at quiet.
func (l *latest) allFollow(quiet time.Time) bool {
	return slices.MinFunc(l[:], time.Time.Compare).Sub(quiet) >= askAfter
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

// Wait waits for the open questions.
func (s *Servers) Wait() { s.asking.Wait() }

// at is called with mu held.
func (s *Servers) at(address string) *server {
	if s.of[address] == nil {
		s.of[address] = new(server)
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

// HeardSince reports whether a server has shown a sign of life after t.
func (s *Servers) HeardSince(address string, t time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	v := s.at(address)
	return later(v.heard, v.drained).After(t)
}

// Dead reports whether a server is dead, to a caller that has waited for it without input since
// quiet. It does not block, and must be called every Tick, because it asks the server meanwhile.
func (s *Servers) Dead(address string, quiet time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	v, now := s.at(address), time.Now()
	if quiet = later(quiet, v.heard); now.Sub(quiet) < askAfter {
		return false
	}
	if now.Sub(v.asked[questions-1]) >= askEvery {
		v.asked.add(now)
		s.asking.Go(func() { s.ask(address, now) })
	}
	// While a backlog drains, the path is full and may lose or delay the questions themselves.
	return v.ignored.allFollow(quiet) || v.asked.allFollow(later(quiet, v.drained))
}

func (s *Servers) ask(address string, began time.Time) {
	ctx, cancel := context.WithTimeout(s.ctx, askTimeout)
	defer cancel()
	ctx = context.WithValue(ctx, acceptHook{}, func() {
		// The greeting takes one more round trip. Allow for two.
		overdue := time.AfterFunc(2*time.Since(began), func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.at(address).ignored.add(began)
		})
		context.AfterFunc(ctx, func() { overdue.Stop() })
	})
	if s.greet(ctx, address) == nil {
		s.Heard(address)
	}
}

// acceptHook is the context key of the function that accepted calls. The context carries it because
// a kernel.Dialer stands between Servers and Greet.
type acceptHook struct{}

// accepted reports that the server's kernel has accepted the connection of ctx's question.
func accepted(ctx context.Context) {
	if hook, ok := ctx.Value(acceptHook{}).(func()); ok {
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
		for began := time.Now(); address != "" && wait.Sleep(watched, Tick); {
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
	accepted(ctx)
	// Unread bytes would turn the close into a reset, which the server logs.
	if _, err := io.CopyN(io.Discard, conn, greetingSize); err != nil {
		return fmt.Errorf("%w: the server at %s accepted the connection but sent no greeting", block.ErrUnavailable, address)
	}
	return nil
}
