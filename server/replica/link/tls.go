package link

import (
	"cmp"
	"context"
	"fmt"
	"net"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

// maxHandshakes limits a Dialer's concurrent TLS handshakes with one server. In a burst they finish
// one after the other, instead of all timing out together or overflowing the server's guard.
const maxHandshakes = 32

// wantsTLS reports whether the policy forbids plain connections.
func (d *Dialer) wantsTLS() bool {
	if d.TLS == nil {
		return false
	}
	config, err := d.TLS.ClientTLS()
	return config != nil || err != nil
}

// followPolicy upgrades a plain connection as soon as the policy asks for TLS.
func (c *Client) followPolicy() (stop func()) {
	upgraded := c.in.secured != nil
	if upgraded || c.dialer.TLS == nil {
		return func() {}
	}
	ctx, cancel := context.WithCancel(context.Background())
	unwatch := socket.Watch(c.dialer.TLS, func() {
		if !upgraded && c.dialer.wantsTLS() {
			upgraded = true
			c.requestTLS(ctx)
		}
	})
	return func() {
		cancel()
		unwatch()
	}
}

// requestTLS queues the last plain request. The reader acts on its reply.
func (c *Client) requestTLS(ctx context.Context) {
	if c.peer.upgrades.Acquire(ctx, 1) != nil {
		return
	}
	defer c.peer.upgrades.Release(1)
	ctx, cancel := context.WithTimeout(ctx, handshakeTime) // a full window must not hold up other links
	defer cancel()
	_, _ = c.do(ctx, request{op: opStartTLS}, nil)
}

// renewKeys asks for a new TLS session if the current one has carried enough. The watchdog calls it,
// which runs whenever there is traffic.
func (c *Client) renewKeys() {
	c.mu.Lock()
	secured, ok := c.stream.(*socket.TLSConn)
	due := ok && !c.renewing && secured.Usage() >= cmp.Or(c.dialer.keyLimit, socket.KeyLimit)
	c.renewing = c.renewing || due
	c.mu.Unlock()
	if due {
		c.post(request{op: opStartTLS}, nil, c.dialer.waiter())
	}
}

// startTLS is the client's side of opStartTLS. The reader calls it with the outcome in the old
// stream's last reply, while sending is paused. An error ends the connection.
func (c *Client) startTLS(refusal error) error {
	if refusal != nil {
		return refusal
	}
	if !c.in.drained() {
		return errAfterStartTLS
	}
	c.endBatch()
	c.mu.Lock()
	c.handshaking = true
	for c.sending {
		c.end.Wait()
	}
	c.mu.Unlock()
	if c.in.secured != nil {
		c.in.secured.Detach()
	}
	stream, err := socket.Secure(context.Background(), c.conn, c.dialer.TLS) // the watchdog bounds it
	if err != nil {
		return err
	}
	c.in.use(stream)
	if err := greet(stream, c.hello); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stream = stream
	c.paused, c.renewing, c.handshaking = false, false, false
	c.resetSilence()
	c.wakeSender()
	return nil
}

// startTLS is the server's side of opStartTLS. Requests in progress continue, and their replies wait
// for the handshake.
func (c *conn) startTLS(cookie uint64) error {
	switch {
	case !c.in.drained():
		return errAfterStartTLS
	case !c.srv.cfg.Guard.OffersTLS():
		c.reply(cookie, fmt.Errorf("%w: TLS is not enabled on this server", block.ErrUnavailable))
		return nil
	}
	c.flush()
	c.sending.Lock()
	defer c.sending.Unlock()
	c.reply(cookie, nil)
	err := c.out.send(c.stream)
	if err == nil {
		err = c.handshake(func() (net.Conn, error) { return c.entry.StartTLS() }, c.confirm)
	}
	if err != nil {
		c.close() // before the unlock: a refused peer must not get the waiting replies
	}
	return err
}

// confirm checks that a repeated greeting names the same replica as the first.
func (c *conn) confirm(h Hello) error {
	if h.Volume.String() != c.volume || h.Disk.String() != c.disk {
		return fmt.Errorf("%w: the greetings before and after the TLS handshake differ", block.ErrInvalid)
	}
	return nil
}
