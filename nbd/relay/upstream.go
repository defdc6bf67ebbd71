package relay

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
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
