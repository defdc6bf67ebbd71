package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v7"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	followTimeout = 2 * time.Second
	greetingTime  = time.Second      // a server that sends no greeting by then is hung or down
	takeoverTime  = 10 * time.Second // after the greeting; allows for a takeover
	pauseFirst    = 20 * time.Millisecond
	pauseLast     = 500 * time.Millisecond
)

// Follow opens an export that is reachable through several servers, and fails over between them
// like a kernel device. When a connection closes, or a reply is due and none arrives for
// Config.Timeout, it connects to the next target and resends the unanswered calls in their original
// order. Answered calls are never resent, and a server failure alone fails no call.
//
// Once calls have timed out as often as there are targets, the timeout doubles at each expiry, up
// to 10 minutes. It returns to Config.Timeout when the resent calls are answered.
//
// If the export name ends in /<cache epoch>/<session>, each connection attempt uses the next
// session number. The servers then guarantee that no request of an older connection executes after
// one of a newer connection. Without a session number, they guarantee this only for requests that
// have been unread for a second.
//
// As on any device, overlapping writes in flight together are unordered. An unanswered write may
// execute again after the other, even if its data has already been read.
//
// A permanent refusal stops the client with block.ErrNotFound (unknown export or revoked access),
// block.ErrCacheLost, block.ErrInvalid (another client has opened a newer session) or
// block.ErrUnsupported. The client also stops with block.ErrUnavailable when Config.RetryTimeout
// expires, and with block.ErrShutdown when ctx ends: ctx covers the client's whole lifetime. A
// failure of TLS, such as a refused certificate, is never permanent.
func Follow(ctx context.Context, targets []Target, cfg Config) (*Client, error) {
	if len(targets) == 0 {
		return nil, fmt.Errorf("nbd: %w: no server address given", block.ErrInvalid)
	}
	f := &follower{targets: targets, cfg: cfg.withDefaults(followTimeout), ended: make(chan struct{})}
	f.changed.L = &f.mu
	f.timeout = replyTimeout{configured: f.cfg.Timeout, servers: len(targets)}
	s, err := f.connect(ctx)
	if err != nil {
		return nil, err
	}
	f.lanes = make([][]*Call, len(s.links))
	f.done = make(chan *Call, len(s.links)*f.cfg.Depth)
	f.resume(s)
	ctx, f.quit = context.WithCancelCause(ctx)
	go f.run(ctx, s)
	return &Client{targets[0], f}, nil
}

// follower is a carrier that replaces failed sessions. It sends copies of the calls, and keeps each
// in a per-connection list (lane) until it is answered.
type follower struct {
	targets []Target
	cfg     Config
	tries   int          // connection attempts so far
	timeout replyTimeout // belongs to run
	done    chan *Call   // calls completed by sessions; sized to hold all of them
	quit    context.CancelCauseFunc
	ended   chan struct{} // closed when run returns

	mu      sync.Mutex
	changed sync.Cond // of mu
	session *session  // nil while there is none
	export  Export
	lanes   [][]*Call // of each connection: the calls without an answer, in order
	next    int       // next lane, round robin
	closing bool      // no new calls
	err     error     // why it ended
}

var errClosed = fmt.Errorf("%w: the client is closed", block.ErrShutdown)

func (f *follower) run(ctx context.Context, s *session) {
	defer close(f.ended)
	for {
		f.attend(ctx, s)
		next, err := f.connect(ctx)
		if err != nil {
			f.end(err)
			return
		}
		f.resume(next)
		s = next
	}
}

// connect opens a session at the first server that takes it.
func (f *follower) connect(ctx context.Context) (*session, error) {
	began := time.Now()
	delays := backoff.ExponentialBackOff{InitialInterval: pauseFirst, Multiplier: 2, MaxInterval: pauseLast}
	for {
		for range f.targets {
			s, err := f.try(ctx)
			if err == nil {
				return s, nil
			}
			var refused *RefusedError
			switch {
			case ctx.Err() != nil:
				return nil, fmt.Errorf("nbd: %w: %w", block.ErrShutdown, context.Cause(ctx))
			case errors.As(err, &refused) && !errors.Is(refused, block.ErrUnavailable):
				return nil, err
			case f.cfg.RetryTimeout > 0 && time.Since(began) > f.cfg.RetryTimeout:
				return nil, fmt.Errorf("nbd: %w: no server opened the export within %v; last error: %w", block.ErrUnavailable, f.cfg.RetryTimeout, err)
			}
		}
		wait.Sleep(ctx, delays.NextBackOff())
	}
}

// try asks the next server.
func (f *follower) try(ctx context.Context) (*session, error) {
	ctx, cancel := context.WithTimeout(ctx, takeoverTime)
	defer cancel()
	t := f.targets[f.tries%len(f.targets)].later(f.tries)
	f.tries++
	s, err := openSession(ctx, t, f.cfg, true)
	if err == nil && f.lanes != nil && len(s.links) != len(f.lanes) {
		s.Abort()
		err = fmt.Errorf("nbd: %s: %w: it allows fewer connections than the previous server", t, ErrProtocol)
	}
	return s, err
}

// resume switches to session s and resends the unanswered calls.
func (f *follower) resume(s *session) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.session, f.export = s, s.export
	s.setTimeout(f.timeout.current())
	f.timeout.resent = 0
	for i, lane := range f.lanes {
		f.timeout.resent += len(lane)
		for _, call := range lane {
			call.status, call.resent = nil, true
			s.links[i].start(call)
		}
	}
}

// attend delivers replies until the session has ended and returned all its calls.
func (f *follower) attend(ctx context.Context, s *session) {
	for lost := false; !lost; {
		select {
		case call := <-f.done:
			if lost = !f.answer(call); errors.Is(call.Err, os.ErrDeadlineExceeded) {
				f.timeout.expiries++
			}
		case <-ctx.Done():
			lost = true
		}
	}
	f.mu.Lock()
	f.session = nil
	f.mu.Unlock()
	if errors.Is(context.Cause(ctx), errClosed) {
		_ = s.Close() // everything is answered
		return
	}
	s.Abort()
	for len(f.done) > 0 {
		f.answer(<-f.done)
	}
}

// answer completes a call, or returns false if it must be resent.
func (f *follower) answer(call *Call) bool {
	if errors.Is(call.Err, errLost) || errors.Is(call.Err, block.ErrShutdown) {
		return false
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	lane := f.lanes[call.lane]
	i := slices.Index(lane, call)
	f.lanes[call.lane] = slices.Delete(lane, i, i+1)
	if call.resent && f.timeout.answered() && f.session != nil {
		f.session.setTimeout(f.timeout.current())
	}
	call.finish()
	f.changed.Broadcast()
	return true
}

// finish completes the original call with the result of its copy.
func (call *Call) finish() {
	o := call.original
	o.Err, o.status = call.Err, call.status
	o.Done <- o
}

// end fails all pending and future calls.
func (f *follower) end(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.err = err
	for i, lane := range f.lanes {
		for _, call := range lane {
			call.Err = err
			call.finish()
		}
		f.lanes[i] = nil
	}
	f.changed.Broadcast()
}

// Export implements carrier.
func (f *follower) Export() Export {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.export
}

// Start implements carrier.
func (f *follower) Start(call *Call) {
	f.mu.Lock()
	defer f.mu.Unlock()
	lane := f.next
	f.next = (lane + 1) % len(f.lanes)
	for len(f.lanes[lane]) == f.cfg.Depth && f.err == nil && !f.closing {
		f.changed.Wait()
	}
	if f.err != nil || f.closing {
		call.Err = cmp.Or(f.err, errClosed)
		call.Done <- call
		return
	}
	sent := *call
	sent.Done, sent.original, sent.lane = f.done, call, lane
	f.lanes[lane] = append(f.lanes[lane], &sent)
	if f.session != nil {
		// This cannot block, because a link frees a slot before it completes the call.
		f.session.links[lane].start(&sent)
	}
}

// Close implements carrier.
func (f *follower) Close() error {
	f.mu.Lock()
	f.closing = true
	f.changed.Broadcast()
	for f.err == nil && slices.ContainsFunc(f.lanes, func(lane []*Call) bool { return len(lane) > 0 }) {
		f.changed.Wait()
	}
	err := f.err
	f.mu.Unlock()
	f.quit(errClosed)
	<-f.ended
	return err
}

// Abort implements carrier.
func (f *follower) Abort() {
	f.quit(fmt.Errorf("aborted"))
	<-f.ended
}

// longestTimeout is where the doubling of a replyTimeout ends.
const longestTimeout = 10 * time.Minute

// replyTimeout decides how long a follower waits for a reply. Calls that time out at every server
// are slow, and a resend only puts them at the end of the same queue. So the timeout then doubles
// with each further expiry, until the resent calls are answered.
type replyTimeout struct {
	configured time.Duration
	servers    int
	expiries   int // since the resent calls were last all answered
	resent     int // calls that are unanswered
}

func (t *replyTimeout) current() time.Duration {
	d := t.configured
	for n := t.servers; n <= t.expiries && d < longestTimeout; n++ {
		d = min(2*d, longestTimeout)
	}
	return d
}

// answered counts the answer to a resent call, and reports whether that was the last one.
func (t *replyTimeout) answered() (last bool) {
	if t.resent--; t.resent == 0 {
		t.expiries = 0
	}
	return t.resent == 0
}
