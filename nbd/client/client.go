package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

// Config configures a Client. Zero values select the defaults.
type Config struct {
	Connections int // default 1; more are used only if the export offers multi-conn
	Depth       int // requests in flight per connection, default 64
	// Timeout is the longest wait for any reply while one is due. The default is 60 s, or 2 s with
	// Follow. A negative value disables it. Follow extends it for calls that are slow everywhere.
	Timeout time.Duration
	Simple  bool // disables structured replies, and with them BlockStatus
	// RetryTimeout limits how long Follow retries while no server accepts. The default is unlimited.
	RetryTimeout time.Duration
}

func (c Config) withDefaults(timeout time.Duration) Config {
	c.Connections = max(1, c.Connections)
	c.Depth = max(1, cmp.Or(c.Depth, 64))
	c.Timeout = cmp.Or(c.Timeout, timeout)
	return c
}

// Client is an open export over one or more connections. Safe for concurrent
// use. One made by Dial does not reconnect: once a connection has ended, calls
// that go over it fail. One made by Follow does.
type Client struct {
	target Target // for messages
	via    carrier
}

// carrier is the transport behind the Client methods of the same names.
type carrier interface {
	Export() Export
	Start(call *Call)
	Close() error
	Abort()
}

// Dial opens a target. ctx bounds the dialling and the handshakes.
func Dial(ctx context.Context, t Target, cfg Config) (*Client, error) {
	s, err := openSession(ctx, t, cfg.withDefaults(60*time.Second), false)
	if err != nil {
		return nil, err
	}
	return &Client{t, s}, nil
}

// Export returns the result of the latest handshake.
func (c *Client) Export() Export { return c.via.Export() }

// Start sends a call without waiting for its reply. It blocks while the connection has Config.Depth
// calls in flight. Errors are reported in call.Err.
func (c *Client) Start(call *Call) { c.via.Start(call) }

// Close waits for the calls in flight, tells the server and closes. Calls that
// come later fail.
func (c *Client) Close() error { return c.via.Close() }

// Abort closes immediately, like a crashed client. Calls in flight fail.
func (c *Client) Abort() { c.via.Abort() }

// Call is one request. The caller sets the fields from Op to Done, and must not access Data until
// the call completes.
type Call struct {
	Op     block.Op
	FUA    bool
	NoHole bool
	Offset int64
	Length int64      // of OpTrim and OpZero, at most 2³²−512; for the others len(Data)
	Data   []byte     // of OpRead and OpWrite, at most Export.MaxPayload bytes
	Done   chan *Call // gets the call when it is done; must have room for it

	Err error // set on completion

	status  []block.Status // of a block status query
	isQuery bool

	original *Call // the caller's Call, if this is a follower's copy
	lane     int   // index in follower.lanes
	resent   bool  // it counts in replyTimeout.resent
}

// do runs calls and returns the first error.
func (c *Client) do(calls ...*Call) error {
	done := make(chan *Call, len(calls))
	for _, call := range calls {
		call.Done = done
		c.Start(call)
	}
	var err error
	for range calls {
		if call := <-done; call.Err != nil && err == nil {
			err = fmt.Errorf("nbd: %s %s at %d: %w", c.target.public(), call.name(), call.Offset, call.Err)
		}
	}
	return err
}

func (call *Call) name() string {
	if call.isQuery {
		return "block status"
	}
	return call.Op.String()
}

// ReadAt implements io.ReaderAt. Offsets and lengths are multiples of Export.MinBlock.
func (c *Client) ReadAt(p []byte, off int64) (int, error) {
	if off < 0 {
		return 0, fmt.Errorf("nbd: %w: offset %d", block.ErrInvalid, off)
	}
	whole := p
	p = p[:min(int64(len(p)), max(0, c.Export().Size-off))]
	n := len(p)
	if err := c.transfer(block.OpRead, p, off, false); err != nil {
		return 0, err
	}
	if n < len(whole) {
		return n, io.EOF
	}
	return n, nil
}

// WriteAt implements io.WriterAt. The data is durable after Flush.
func (c *Client) WriteAt(p []byte, off int64) (int, error) {
	if err := c.transfer(block.OpWrite, p, off, false); err != nil {
		return 0, err
	}
	return len(p), nil
}

// WriteDurable writes p and returns when it is durable (FUA).
func (c *Client) WriteDurable(p []byte, off int64) error {
	return c.transfer(block.OpWrite, p, off, true)
}

// transfer reads or writes p, splitting it at the maximum payload size.
func (c *Client) transfer(op block.Op, p []byte, off int64, fua bool) error {
	export := c.Export()
	longest := int(export.MaxPayload &^ (export.PreferredBlock - 1))
	if longest == 0 {
		longest = int(export.MaxPayload)
	}
	var calls []*Call
	for len(p) > 0 {
		n := min(len(p), longest)
		calls = append(calls, &Call{Op: op, FUA: fua, Offset: off, Data: p[:n]})
		p, off = p[n:], off+int64(n)
	}
	return c.do(calls...)
}

// maxRange is the longest TRIM, WRITE_ZEROES or BLOCK_STATUS: a multiple of every block.
const maxRange = 1<<32 - 1<<16

// Trim gives a range's space back; it reads as zeros.
func (c *Client) Trim(off, length int64) error { return c.ranged(block.OpTrim, off, length, false) }

// Zero makes a range read as zeros; with noHole it keeps its space.
func (c *Client) Zero(off, length int64, noHole bool) error {
	return c.ranged(block.OpZero, off, length, noHole)
}

func (c *Client) ranged(op block.Op, off, length int64, noHole bool) error {
	var calls []*Call
	for length > 0 {
		n := min(length, maxRange)
		calls = append(calls, &Call{Op: op, NoHole: noHole, Offset: off, Length: n})
		off, length = off+n, length-n
	}
	return c.do(calls...)
}

// Flush makes everything durable that was acknowledged before.
func (c *Client) Flush() error { return c.do(&Call{Op: block.OpFlush}) }

// BlockStatus describes all of [off, off+length), merging adjacent ranges of equal status. It
// returns ErrUnsupported if the export does not offer block status.
func (c *Client) BlockStatus(off, length int64) ([]block.Status, error) {
	if !c.Export().Allocation {
		return nil, fmt.Errorf("nbd: block status of %s: %w", c.target, block.ErrUnsupported)
	}
	var all []block.Status
	for length > 0 {
		call := &Call{isQuery: true, Offset: off, Length: min(length, maxRange)}
		if err := c.do(call); err != nil {
			return nil, err
		}
		for _, s := range call.status {
			if n := len(all); n > 0 && all[n-1].Hole == s.Hole && all[n-1].Zero == s.Zero {
				all[n-1].Length += s.Length
			} else {
				all = append(all, s)
			}
			off, length = off+s.Length, length-s.Length
		}
	}
	return all, nil
}

// session is a set of connections to one server that are opened and closed together.
type session struct {
	export  Export
	links   []*link
	started atomic.Uint64 // calls so far; the links take turns
}

// openSession connects to a server. ctx bounds the dialling and the handshakes. With follows, the
// client has other servers to turn to, so this one must greet within greetingTime.
func openSession(ctx context.Context, t Target, cfg Config, follows bool) (*session, error) {
	s := &session{}
	for i := range cfg.Connections {
		nc, export, err := open(ctx, t, !cfg.Simple, follows)
		if err == nil && i > 0 && export != s.export {
			_ = nc.Close()
			err = fmt.Errorf("nbd: %s: %w: its connections describe the export differently", t, ErrProtocol)
		}
		if err != nil {
			s.Abort()
			return nil, err
		}
		s.export = export
		s.links = append(s.links, newLink(nc, export, cfg))
		if !export.MultiConn() {
			break
		}
	}
	return s, nil
}

func open(ctx context.Context, t Target, structured, follows bool) (net.Conn, Export, error) {
	h := handshake{target: t, greeted: func() {}, follows: follows, upgrade: socket.Upgrade}
	if follows {
		limited, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		late := time.AfterFunc(greetingTime, func() { cancel(fmt.Errorf("%w: no greeting within %v", block.ErrUnavailable, greetingTime)) })
		defer late.Stop()
		ctx, h.greeted = limited, func() { late.Stop() }
	}
	var d net.Dialer
	nc, err := d.DialContext(ctx, t.Network, t.Address)
	if err != nil {
		return nil, Export{}, fmt.Errorf("nbd: %w: %w", block.ErrUnavailable, err)
	}
	h.conn = nc
	conn, export, err := h.do(ctx, structured)
	if err != nil {
		_ = nc.Close()
		return nil, Export{}, err
	}
	return conn, export, nil
}

func (s *session) setTimeout(d time.Duration) {
	for _, l := range s.links {
		l.setTimeout(d)
	}
}

// Export implements carrier.
func (s *session) Export() Export { return s.export }

// Start implements carrier.
func (s *session) Start(call *Call) {
	s.links[(s.started.Add(1)-1)%uint64(len(s.links))].start(call)
}

// Close implements carrier.
func (s *session) Close() error {
	var err error
	for _, l := range s.links {
		err = errors.Join(err, l.close())
	}
	return err
}

// Abort implements carrier.
func (s *session) Abort() {
	for _, l := range s.links {
		l.fail(fmt.Errorf("nbd: aborted: %w", block.ErrShutdown))
		<-l.ended
	}
}
