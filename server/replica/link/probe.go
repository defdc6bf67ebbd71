package link

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

// See "Probes" in DESIGN.md.
const (
	// probePadding fills a jumbo frame. It is the payload of a large greeting, as spaces.
	probePadding = 9216
	// headStart is how long a large greeting may take before small packets are tried too.
	headStart = 250 * time.Millisecond
	// Small packets must carry the same bytes speedup times faster than large ones fail to. On a link
	// that is merely slow, they take at least as long.
	speedup = 4
)

var padding = bytes.Repeat([]byte{' '}, probePadding)

// errPadded refuses a large greeting. The answer is as large.
var errPadded = fmt.Errorf("%w: a probe", block.ErrInvalid)

// MTUError is in the error of a Probe whose path carries small packets, but drops large ones.
type MTUError struct {
	MTU int // that this server uses for the path; 0: unknown
}

func (e *MTUError) Error() string {
	return fmt.Sprintf("small packets pass, but not those of this server's MTU of %d", e.MTU)
}

// Probe returns nil if the server at addr answers a large greeting before ctx ends, or if it or the
// path is only busy: it answers a small greeting, or accepts the connection and answers on others
// meanwhile. The greetings name no replica, so the server refuses them without touching a disk.
func (d *Dialer) Probe(ctx context.Context, addr string) error {
	p := d.peer(addr)
	before := p.reads.Load()
	err := d.compareSizes(ctx, addr, p)
	if err == nil || unanswered(err) && p.reads.Load() != before {
		return nil
	}
	return fmt.Errorf("%w: replica port %s: %w", block.ErrUnavailable, addr, err)
}

// unanswered reports whether an exchange timed out on an established connection. A failed connect is
// different, because a firewall may spare established links.
func unanswered(err error) bool {
	var late net.Error
	var op *net.OpError
	return errors.As(err, &late) && late.Timeout() && !(errors.As(err, &op) && op.Op == "dial")
}

// trial is the outcome of one pair of greetings.
type trial struct {
	err  error
	took time.Duration
	mtu  int
}

// compareSizes sends a large greeting and, unless that is answered at once, tries small packets.
func (d *Dialer) compareSizes(ctx context.Context, addr string, p *peer) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var large trial
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		if large = d.exchangeGreetings(ctx, addr, p, padding, nil); large.err == nil {
			cancel()
		}
	}()
	select {
	case <-ended:
		if large.err == nil {
			return nil
		}
	case <-time.After(headStart):
	}
	small := d.exchangeGreetings(ctx, addr, p, nil, socket.SmallPackets)
	split := small
	if small.err == nil {
		split = d.exchangeGreetings(ctx, addr, p, padding, socket.SmallPackets)
	}
	<-ended
	switch {
	case large.err == nil:
		return nil
	case small.err != nil && unanswered(large.err): // the port did accept a connection
		return large.err
	case split.err == nil && unanswered(large.err) && speedup*split.took <= large.took:
		return &MTUError{large.mtu}
	}
	return small.err
}

// exchangeGreetings has no timeout of its own for connecting, so that one lost packet does not fail it.
func (d *Dialer) exchangeGreetings(ctx context.Context, addr string, p *peer, payload []byte, control func(_, _ string, _ syscall.RawConn) error) (x trial) {
	if d.wantsTLS() {
		if x.err = p.dials.Acquire(ctx, 1); x.err != nil {
			return x
		}
		defer p.dials.Release(1)
	}
	dialed, err := (&net.Dialer{Control: control}).DialContext(ctx, "tcp", addr)
	if err != nil {
		return trial{err: err}
	}
	began := time.Now()
	x.mtu = socket.PathMTU(dialed)
	x.err = d.greetOnce(ctx, dialed, payload)
	x.took = time.Since(began)
	return x
}

// greetOnce exchanges greetings on a new connection, and closes it.
func (d *Dialer) greetOnce(ctx context.Context, dialed net.Conn, payload []byte) error {
	conn, stream, err := d.secure(ctx, dialed)
	if err != nil {
		return err
	}
	defer func() { _ = stream.Close() }()
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })()
	err = greeting{newest: version, oldest: version, payload: payload}.send(stream)
	if err == nil {
		_, err = receive(stream)
	}
	return err
}
