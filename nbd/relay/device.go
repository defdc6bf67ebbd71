package relay

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	replyBuffer = 64 << 10               // bytes
	growTime    = 500 * time.Millisecond // timeout for looking up a volume's size
	maxStatus   = 1<<32 - 512            // bytes of one BLOCK_STATUS
	// For the primary to close after the client has disconnected.
	closeTime = 5 * time.Second
)

// device is another server's export, as used by one local stream. Each stream has its own
// connection, so requests keep their order and a slow client does not block others.
type device struct {
	stream block.Stream
	conn   *upstream
	look   func(context.Context) (block.Info, error) // fetches the export's current info
	ended  chan struct{}                             // closed when every request is completed

	resumable bool        // the stream reopens the volume and resends when this connection fails
	watched   bool        // the primary sends keepalives, and a watchdog reads
	needsTLS  bool        // the client uses TLS
	released  atomic.Bool // Disconnect found every request answered

	info block.Info
	told bool // Info has been called

	out    sync.Mutex // serializes senders and guards the following fields
	over   error      // once set, requests fail with this instead of being sent
	heads  []byte
	pieces net.Buffers

	mu       sync.Mutex // only the stream's lock is taken while it is held
	cookie   uint64     // the last one
	sent     map[uint64]*block.Request
	watching bool // the watchdog ticks
	payloads payloads

	replies replies // owned by run
}

// query is a BLOCK_STATUS under way, in the Slot of its request.
type query struct {
	dst   []block.Status
	limit int
	done  chan struct{}
}

var errOver = fmt.Errorf("%w: the connection to the primary closed", block.ErrShutdown)

// newDevice takes over a connection after its handshake. w is nil if the primary sends no keepalives.
func newDevice(conn *upstream, s block.Stream, info block.Info, look func(context.Context) (block.Info, error), w *watchdog) *device {
	d := &device{
		stream: s, conn: conn, look: look, info: info, resumable: !info.Served.IsZero(), watched: w != nil,
		needsTLS: s.TLSState() != nil, payloads: payloads{patient: s.Patient() && info.Resends},
		ended: make(chan struct{}), sent: map[uint64]*block.Request{},
	}
	var in io.Reader = conn
	if d.watched {
		w.d, in = d, w
	}
	d.replies = replies{d: d, in: bufio.NewReaderSize(in, replyBuffer)}
	go d.run()
	return d
}

// run receives replies until the connection ends. It then closes the stream, or fails it over if it
// is resumable. A handover is the exception: with no request outstanding it does not matter how the
// connection ended, and after an orderly close the unanswered ones are known to be unstarted. The
// latter does not hold for a resumable stream, which may have been handed back while requests ran.
func (d *device) run() {
	defer close(d.ended)
	ctx, cancel := context.WithCancel(context.Background())
	var renewing sync.WaitGroup
	defer renewing.Wait()
	if d.conn.policy != nil {
		renewing.Go(func() { d.renew(ctx) })
	}
	err := d.replies.read()
	cancel()
	d.conn.close()
	if d.replies.moved {
		d.stream.Moved()
	}
	rest := errOver
	switch {
	case d.released.Load(): // the stream may go on with another Device
	case d.replies.moved && (d.idle() || errors.Is(err, io.EOF) && !d.resumable):
		rest = block.ErrMoved
	case d.resumable && !errors.Is(err, client.ErrProtocol):
		d.stream.Close(fmt.Errorf("%w: the connection to the primary at %s: %w", block.ErrUnavailable, d.conn.tcp.RemoteAddr(), err))
	default:
		d.stream.Close(fmt.Errorf("the connection to the primary: %w", err))
	}
	d.out.Lock() // wait for a sender, which reads the requests' memory
	d.over = rest
	d.out.Unlock()
	for _, cookie := range slices.Sorted(maps.Keys(d.sent)) {
		d.complete(d.sent[cookie], rest)
	}
}

func (d *device) idle() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return len(d.sent) == 0
}

// complete ends a request, or a query.
func (d *device) complete(r *block.Request, err error) {
	r.Err = err
	if q, ok := r.Slot.(*query); ok {
		close(q.done)
		return
	}
	d.stream.Complete(r)
}

// Info implements block.Device. The first call is part of the open. Later calls mean that a request
// exceeded the known size, so they check whether the volume has grown.
func (d *device) Info() block.Info {
	if d.told {
		ctx, cancel := context.WithTimeout(context.Background(), growTime)
		defer cancel()
		if now, err := d.look(ctx); err == nil {
			d.info.Size = max(d.info.Size, now.Size)
		}
	}
	d.told = true
	return d.info
}

// ForLoops returns nil, because Submit waits for the socket.
func (*device) ForLoops() block.LoopDevice { return nil }

// Submit implements block.Device. It returns when the socket has taken the
// batch, so a client sends no faster than the other server reads.
func (d *device) Submit(batch []*block.Request) {
	if len(batch) == 0 {
		return
	}
	if err := d.send(batch); err != nil {
		for _, r := range batch {
			d.complete(r, err)
		}
	}
}

// send writes a batch with one system call, without copying payloads. An error means that the
// connection had ended and nothing was sent.
func (d *device) send(batch []*block.Request) error {
	d.out.Lock()
	defer d.out.Unlock()
	if d.over == nil && d.needsTLS && d.conn.lacksTLS() {
		d.over = block.ErrMoved // makes the stream reopen
	}
	if d.over != nil {
		return d.over
	}
	cookie := d.expect(batch)
	// Grow first, because pieces points into it.
	d.heads = slices.Grow(d.heads[:0], len(batch)*wire.RequestSize)
	d.pieces = d.pieces[:0]
	from := 0
	for i, r := range batch {
		d.heads = header(r, cookie+uint64(i)).Append(d.heads)
		if r.Op == block.OpWrite {
			d.pieces = append(d.pieces, d.heads[from:], r.Data)
			from = len(d.heads)
		}
	}
	if from < len(d.heads) {
		d.pieces = append(d.pieces, d.heads[from:])
	}
	if err := d.conn.write(d.pieces); err != nil {
		_ = d.conn.tcp.Close() // run notices and completes the outstanding requests
	}
	clear(d.pieces)
	d.written()
	return nil
}

// expect registers requests under consecutive cookies before they are sent, and returns the first
// cookie.
func (d *device) expect(batch []*block.Request) (first uint64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.watch()
	first = d.cookie + 1
	for _, r := range batch {
		d.cookie++
		d.sent[d.cookie] = r
	}
	return first
}

// take removes and returns the request with a cookie, or nil.
func (d *device) take(cookie uint64) *block.Request {
	d.mu.Lock()
	defer d.mu.Unlock()
	r := d.sent[cookie]
	delete(d.sent, cookie)
	return r
}

func header(r *block.Request, cookie uint64) wire.Request {
	h := client.Encode(r, cookie)
	if q, ok := r.Slot.(*query); ok {
		if h.Command = wire.CmdBlockStatus; q.limit == 1 {
			h.Flags |= wire.CmdFlagReqOne
		}
	}
	return h
}

// Status implements block.Device. If the volume moved or its primary failed, the range is reported
// as data, which is always correct.
func (d *device) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	q := &query{dst: dst, limit: len(dst) + limit, done: make(chan struct{})}
	r := &block.Request{Offset: off, Length: min(length, maxStatus), Slot: q}
	err := d.send([]*block.Request{r})
	if err == nil {
		<-q.done
		err = r.Err
	}
	if errors.Is(err, block.ErrMoved) || d.resumable && errors.Is(err, block.ErrShutdown) {
		return append(dst, block.Status{Length: length}), nil
	}
	return q.dst, err
}

// Disconnect implements block.Device. It half-closes the connection. The primary reads the
// remaining requests, drops unstarted ones, answers the rest and then closes. For a frozen primary,
// see "Relay" in nbd/RELAY.md.
func (d *device) Disconnect() {
	late := time.AfterFunc(closeTime, func() { _ = d.conn.tcp.Close() })
	defer late.Stop()
	d.out.Lock()
	if d.over == nil {
		d.over = errOver
	}
	d.released.Store(d.idle())
	_ = d.conn.tcp.CloseWrite()
	d.out.Unlock()
	<-d.ended
}

// payloads frees the payloads of a patient client's writes while their replies cannot be read. See
// "Patient clients" in nbd/RELAY.md.
type payloads struct {
	patient bool // otherwise no payload is freed early; constant

	written uint64 // the last cookie that the socket has taken
	blocked bool   // the next reply waits for memory
}

// awaitBuffer waits for the memory of a read whose reply has arrived.
func (d *device) awaitBuffer(r *block.Request) error {
	d.changePayloads(func(p *payloads) { p.blocked = true })
	defer d.changePayloads(func(p *payloads) { p.blocked = false })
	return d.stream.ReadBuffer(r)
}

// written records that the socket has taken all requests so far. Called with out held.
func (d *device) written() {
	d.changePayloads(func(p *payloads) { p.written = d.cookie })
}

// changePayloads applies a change, and then frees the payloads that must not wait for a reply.
func (d *device) changePayloads(change func(*payloads)) {
	p := &d.payloads
	if !p.patient {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if change(p); !p.blocked {
		return
	}
	for cookie, r := range d.sent {
		if r.Op == block.OpWrite && cookie <= p.written {
			d.stream.DropPayload(r)
		}
	}
}
