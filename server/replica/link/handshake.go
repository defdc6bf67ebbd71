package link

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

// Hello identifies a connection's replica, with the details needed to create a missing image.
type Hello struct {
	Cluster block.ClusterID `json:"cluster"`
	Disk    block.DiskID    `json:"disk"`
	Volume  block.VolumeID  `json:"volume"`
	Name    string          `json:"name"`
	Size    int64           `json:"size"` // bytes
	Version block.Version   `json:"version"`
	// Policy holds the volume's settings at creation, such as "replicas" and "durability".
	Policy map[string]string `json:"policy,omitempty"`
	// Relatives lists at most MaxRelatives volumes that may share blocks with it, the nearest first.
	Relatives []block.VolumeID `json:"relatives,omitempty"`
	// Lineage is set for a snapshot, and lists at most MaxRelatives older ones.
	Lineage block.Lineage `json:"lineage,omitzero"`
}

// MaxRelatives limits Hello.Relatives, so that a greeting stays small.
const MaxRelatives = 256

// Each side first sends a greeting: the magic, its newest and oldest version, a status (0 from the
// client), the payload length, and a checksum of header and payload.
const (
	magic     = "GABNLINK"
	helloSize = 24       // bytes of the header
	maxHello  = 64 << 10 // maximum payload, in bytes

	// version is the only version of the protocol. Both sides send it as their newest and oldest.
	version = 9
)

type greeting struct {
	newest, oldest uint16
	status         uint16
	payload        []byte
}

func (g greeting) send(conn net.Conn) error {
	p := make([]byte, helloSize, helloSize+len(g.payload))
	copy(p, magic)
	le.PutUint16(p[8:], g.newest)
	le.PutUint16(p[10:], g.oldest)
	le.PutUint16(p[12:], g.status)
	le.PutUint32(p[16:], uint32(len(g.payload)))
	p = append(p, g.payload...)
	le.PutUint32(p[20:], checksum(p)) // computed with the checksum field zero
	_, err := conn.Write(p)
	return err
}

// receive reads exactly one greeting. ErrFormat: the peer speaks another protocol.
func receive(conn io.Reader) (g greeting, err error) {
	p := make([]byte, helloSize)
	if _, err := io.ReadFull(conn, p); err != nil {
		return g, err
	}
	n := le.Uint32(p[16:])
	if string(p[:8]) != magic || n > maxHello {
		return g, fmt.Errorf("%w: the peer does not speak the replica protocol", block.ErrFormat)
	}
	p = append(p, make([]byte, n)...)
	if _, err := io.ReadFull(conn, p[helloSize:]); err != nil {
		return g, err
	}
	sum := le.Uint32(p[20:])
	le.PutUint32(p[20:], 0)
	if sum != checksum(p) {
		return g, errChecksum
	}
	return greeting{newest: le.Uint16(p[8:]), oldest: le.Uint16(p[10:]), status: le.Uint16(p[12:]), payload: p[helloSize:]}, nil
}

// greet is the client's side of the handshake.
func greet(conn net.Conn, h Hello) error {
	text, err := json.Marshal(h)
	if err == nil && len(text) > maxHello {
		err = fmt.Errorf("%w: a description of %d bytes", block.ErrTooLarge, len(text))
	}
	if err != nil {
		return err
	}
	if err := (greeting{newest: version, oldest: version, payload: text}).send(conn); err != nil {
		return fmt.Errorf("%w: %v", block.ErrUnavailable, err)
	}
	answer, err := receive(conn)
	switch {
	case err != nil:
		return fmt.Errorf("%w: %v", block.ErrUnavailable, err)
	case answer.status != 0:
		return refusedError{errorOf(answer.status, answer.payload)}
	case answer.newest != version:
		return fmt.Errorf("%w: the peer chose unsupported version %d", block.ErrFormat, answer.newest)
	}
	return nil
}

// refusedError is a server's answer to a greeting. It tells the primary that the server is alive.
type refusedError struct{ error }

func (e refusedError) Unwrap() error { return e.error }
func (refusedError) Refused()        {}

// welcome reads a client's greeting, and returns the requested replica.
func welcome(conn io.Reader) (h Hello, err error) {
	g, err := receive(conn)
	if err != nil {
		return h, err
	}
	if g.oldest > version || g.newest < version {
		return h, fmt.Errorf("%w: the client supports versions %d to %d of the replica protocol, and this server only %d: "+
			"run the same release on both servers",
			block.ErrUnsupported, g.oldest, g.newest, version)
	}
	if bytes.Equal(g.payload, padding) {
		return h, errPadded
	}
	if err := json.Unmarshal(g.payload, &h); err != nil {
		return h, fmt.Errorf("%w: hello: %w", block.ErrInvalid, err)
	}
	if h.Cluster.IsZero() || h.Disk.IsZero() || h.Volume.IsZero() {
		return h, fmt.Errorf("%w: hello without a cluster, a disk or a volume", block.ErrInvalid)
	}
	h.Relatives = h.Relatives[:min(len(h.Relatives), MaxRelatives)]
	h.Lineage.Older = h.Lineage.Older[:min(len(h.Lineage.Older), MaxRelatives)]
	return h, block.ValidateSize(h.Size)
}

// answer completes the server's side of the handshake. A nil refusal accepts the client.
func answer(conn net.Conn, refusal error) error {
	status, text := statusOf(refusal)
	if errors.Is(refusal, errPadded) {
		text = string(padding)
	}
	return greeting{newest: version, oldest: version, status: status, payload: []byte(text)}.send(conn)
}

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
