package relay

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/stall"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/nbd/internal/alive"
)

// upstream is a connection to a primary. Deadlines, socket options, the half-close and the reset
// all act on TCP, so they mean the same with and without TLS.
type upstream struct {
	tcp     *net.TCPConn
	policy  socket.Policy   // may be nil
	secured *socket.TLSConn // nil if the connection is plain
	unsent  net.Buffers     // a field, so that a write does not allocate

	keyLimit int64         // bytes
	worn     chan struct{} // signals that the keys have protected keyLimit; capacity 1
}

func (e *Exports) dial(ctx context.Context, address string) (*upstream, error) {
	c, err := socket.Dial(ctx, address)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	u := &upstream{tcp: c.(*net.TCPConn), policy: e.policy, keyLimit: e.keyLimit, worn: make(chan struct{}, 1)}
	if err := socket.Prepare(u.tcp); err != nil {
		u.close()
		return nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	return u, nil
}

// upgrade is a client.Upgrade. It passes on the whole policy, which also ends the connection when
// the primary's key is revoked.
func (u *upstream) upgrade(ctx context.Context, _ net.Conn, _ *tls.Config) (net.Conn, error) {
	conn, err := socket.Secure(ctx, u.tcp, u.policy)
	if u.secured, _ = conn.(*socket.TLSConn); err == nil && u.secured == nil {
		err = errors.New("the policy stopped asking for TLS during the handshake")
	}
	return conn, err
}

// lacksTLS reports whether the connection is plain although a new one would not be.
func (u *upstream) lacksTLS() bool {
	if u.secured != nil || u.policy == nil {
		return false
	}
	config, _ := u.policy.ClientTLS() // after an error, no replacement can be made
	return config != nil
}

// stream returns the connection that carries the plaintext.
func (u *upstream) stream() net.Conn {
	if u.secured != nil {
		return u.secured
	}
	return u.tcp
}

// Read implements io.Reader.
func (u *upstream) Read(p []byte) (int, error) { return u.stream().Read(p) }

// write sends pieces with as few system calls as possible, and may modify the list. Calls must not
// overlap.
func (u *upstream) write(pieces net.Buffers) error {
	u.unsent = pieces
	err := socket.WriteBuffers(u.stream(), &u.unsent)
	if u.secured != nil && u.secured.Usage() >= u.keyLimit && len(u.worn) == 0 {
		u.worn <- struct{}{}
	}
	return err
}

// close closes TCP first, so that the TLS layer sends nothing that it still holds.
func (u *upstream) close() {
	_ = u.tcp.Close()
	if u.secured != nil {
		_ = u.secured.Close()
	}
}

const (
	renewPause  = 100 * time.Millisecond // between tries to replace a connection
	parkedAfter = 5 * time.Second        // a request that takes longer counts as parked
	lookTime    = 3 * time.Second        // for the metadata service
)

// renew has the stream replace a working connection that lacks TLS or has worn out its keys. It
// runs until ctx ends.
func (d *device) renew(ctx context.Context) {
	d.awaitOutdated(ctx)
	for ; ctx.Err() == nil; wait.Sleep(ctx, renewPause) {
		// New requests wait for the replacement, so it must not wait for the metadata service or
		// for a parked write.
		if d.describable(ctx) && d.awaitAnswers(ctx) {
			d.stream.Reopen()
		}
	}
}

// awaitAnswers waits for the requests sent so far. It returns false if one seems to be parked.
func (d *device) awaitAnswers(ctx context.Context) bool {
	d.mu.Lock()
	last := d.cookie
	d.mu.Unlock()
	return wait.Within(ctx, parkedAfter, renewPause, func() bool { return d.answeredUpTo(last) }) && ctx.Err() == nil
}

// awaitOutdated returns when the connection should be replaced, or ctx ends.
func (d *device) awaitOutdated(ctx context.Context) {
	policy := d.conn.policy
	for changed := policy.Changed(); !d.conn.lacksTLS(); changed = policy.Changed() {
		select {
		case <-changed:
		case <-d.conn.worn:
			return
		case <-ctx.Done():
			return
		}
	}
}

func (d *device) answeredUpTo(last uint64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	for cookie := range d.sent {
		if cookie <= last {
			return false
		}
	}
	return true
}

func (d *device) describable(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, lookTime)
	defer cancel()
	_, err := d.look(ctx)
	return err == nil
}

// replacedAfter is the time without a reply after which the primary may have been replaced unawares.
const replacedAfter = 5 * time.Second

var errBroken = fmt.Errorf("the primary runs, but its connection has carried nothing for %v", alive.BrokenAfter)

// watchdog reads from a primary that sends keepalives, and fails when the connection should be
// given up. It ticks by the connection's read deadline, and only while a reply is due.
type watchdog struct {
	d        *device
	servers  *alive.Servers
	address  string
	replaced func(context.Context) bool

	received   bool         // since the last tick
	sample     stall.Sample // as of the last tick
	quiet      time.Time    // the last tick with input; zero while no reply is due
	silent     stall.Timer  // without input or a draining backlog, although keepalives are due
	unanswered stall.Timer  // without a reply
}

// Read implements io.Reader.
func (w *watchdog) Read(p []byte) (int, error) {
	for {
		n, err := w.d.conn.Read(p)
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			w.received = true
			return n, err
		}
		if err := w.check(); err != nil {
			return 0, err
		}
		w.rearm()
	}
}

func (w *watchdog) check() error {
	before := w.sample
	w.sample = stall.SampleOf(w.d.conn.tcp)
	drained := w.sample.MovedSince(before)
	if drained {
		w.servers.Drained(w.address)
	}
	w.silent.Observe(drained || w.received || w.quiet.IsZero())
	switch {
	case w.received:
		w.servers.Heard(w.address)
		fallthrough
	case w.quiet.IsZero():
		w.received, w.quiet = false, time.Now()
	case w.servers.Dead(w.address, w.quiet):
		return alive.ErrSilent
	case w.silent.Elapsed() >= alive.BrokenAfter:
		return errBroken
	}
	if w.unanswered.Follow(w.d.replies.count); w.unanswered.Elapsed() < replacedAfter {
		return nil
	}
	w.unanswered.Reset()
	ctx, cancel := context.WithTimeout(context.Background(), greetTime)
	defer cancel()
	if w.replaced(ctx) {
		return alive.ErrReplaced
	}
	return nil
}

// rearm schedules the next tick, or leaves that to the next request if no reply is due.
func (w *watchdog) rearm() {
	d := w.d
	d.mu.Lock()
	defer d.mu.Unlock()
	var next time.Time
	if d.watching = len(d.sent) > 0 || d.replies.partial; d.watching {
		next = time.Now().Add(stall.Tick)
	} else {
		w.quiet = time.Time{}
		w.unanswered.Reset()
	}
	_ = d.conn.tcp.SetReadDeadline(next)
}

// watch starts the watchdog's ticks, unless they run. Called with mu held.
func (d *device) watch() {
	if d.watched && !d.watching {
		d.watching = true
		_ = d.conn.tcp.SetReadDeadline(time.Now().Add(stall.Tick))
	}
}
