package relay

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/internal/alive"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	greetTime = time.Second // for the greeting of a server that shows no other sign of life
	// Timeout for the primary to accept the requests of a client that times out; see nbd/RELAY.md.
	wireTime = 500 * time.Millisecond

	// The pause between two tries to open a volume. It grows with the outage.
	minPause, maxPause = 20 * time.Millisecond, time.Second
	// maxTry bounds one try to resume a stream, as a primary's OpenTimeout does for a remote one.
	maxTry = 30 * time.Second
)

// Where returns the address of the server that should serve a volume, or "" for this server. It
// returns ErrUnavailable if that is currently unknown.
type Where func(ctx context.Context, id block.VolumeID) (address string, err error)

// Exports serves local exports directly and relays all others.
type Exports struct {
	nbd.Exports // the local exports
	where       Where
	servers     *alive.Servers
	policy      socket.Policy
	keyLimit    int64 // bytes that one TLS connection carries
}

// New extends the local exports, here, with those of the servers that where returns. policy secures
// the connections to those servers, and may be nil. When it begins to ask for TLS, the plain
// connections are replaced, and their clients see only a pause.
func New(here nbd.Exports, where Where, policy socket.Policy) *Exports {
	servers := alive.New(context.Background(), alive.Greet)
	return &Exports{Exports: here, where: where, servers: servers, policy: policy, keyLimit: socket.KeyLimit}
}

// Open implements nbd.Exports. While the volume has no primary, as during a failover, it retries
// until ctx ends.
func (e *Exports) Open(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	id, err := block.ParseUUID(name[:min(len(name), 36)])
	if err != nil || s.Relayed() {
		// Never relay twice, or servers that disagree about the primary could form a loop.
		return e.Exports.Open(ctx, name, s)
	}
	o := &opening{
		exports: e, id: block.VolumeID{UUID: id}, name: name, stream: s,
		began: time.Now(), resumes: !s.NextAttempt().Last.IsZero(),
	}
	var earlier error
	for {
		d, err := o.try(ctx)
		if err == nil || !o.passing(err) {
			return d, err
		}
		if ended(ctx) && earlier != nil { // an interrupted try does not know the cause
			return nil, earlier
		}
		earlier = err
		if !wait.Sleep(ctx, min(max(time.Since(o.began)/50, minPause), maxPause)) {
			return nil, err
		}
	}
}

// Reaches reports whether the server at an address greets a new connection before ctx ends, or shows
// another sign of life to a relay meanwhile. A full link can lose the first, but not both.
func (e *Exports) Reaches(ctx context.Context, address string) bool {
	began := time.Now()
	return alive.Greet(ctx, address) == nil || e.servers.HeardSince(address, began)
}

// ended reports whether ctx is cancelled or past its deadline. A dial can notice the deadline
// before ctx.Err does.
func ended(ctx context.Context) bool {
	deadline, limited := ctx.Deadline()
	return ctx.Err() != nil || limited && !time.Now().Before(deadline)
}

// opening is one call of Open for a client of this server.
type opening struct {
	exports *Exports
	id      block.VolumeID
	name    string
	stream  block.Stream
	began   time.Time
	resumes bool // a primary has served the stream before, and its client is waiting
}

func (o *opening) try(ctx context.Context) (block.Device, error) {
	address, err := o.exports.where(ctx, o.id)
	if err != nil {
		return nil, err
	}
	if address == "" {
		return o.watched(ctx, "", address, o.local)
	}
	far, err := o.watched(ctx, address, address, func(ctx context.Context) (block.Device, error) { return o.relay(ctx, address) })
	if err == nil {
		return far, nil
	}
	if refused := (*client.RefusedError)(nil); errors.As(err, &refused) {
		return nil, err
	}
	// The primary is unreachable. Try to take over; the metadata service decides whether it is
	// replaced, and by which server.
	d, refusal := o.watched(ctx, "", address, o.local)
	if errors.Is(refusal, block.ErrUnavailable) || errors.Is(refusal, block.ErrPrecondition) {
		// Another server may take over.
		return nil, err
	}
	return d, refusal
}

// passing reports whether a failed open is transient and worth retrying.
func (o *opening) passing(err error) bool {
	if refused := (*client.RefusedError)(nil); errors.As(err, &refused) {
		return refused.Code == wire.RepErrShutdown
	}
	return errors.Is(err, block.ErrUnavailable) && (o.resumes || !errors.Is(err, block.ErrPrecondition))
}

// watched runs one try to open the export at a server, or here if that is "". The try may take long
// behind a slow disk. It ends when the server is dead, or the volume's primary is neither that
// server nor the one that was known before.
func (o *opening) watched(ctx context.Context, server, known string, open func(context.Context) (block.Device, error)) (d block.Device, _ error) {
	if o.resumes {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, maxTry)
		defer cancel()
	}
	err := o.exports.servers.Open(ctx, server, o.replaced(server, known), func(ctx context.Context) (err error) {
		d, err = open(ctx)
		return err
	})
	return d, err
}

// replaced returns a function that reports whether the volume's primary is none of the given ones.
func (o *opening) replaced(addresses ...string) func(context.Context) bool {
	return func(ctx context.Context) bool {
		now, err := o.exports.where(ctx, o.id)
		return err == nil && ctx.Err() == nil && !slices.Contains(addresses, now)
	}
}

// local opens the export on this server.
func (o *opening) local(ctx context.Context) (block.Device, error) {
	return o.exports.Exports.Open(ctx, o.name, o.stream)
}

// relay opens the export on another server.
func (o *opening) relay(ctx context.Context, address string) (block.Device, error) {
	began, servers := time.Now(), o.exports.servers
	conn, err := o.exports.dial(ctx, address)
	if err != nil {
		return nil, err
	}
	late := time.AfterFunc(greetTime, func() {
		if !servers.HeardSince(address, began) {
			_ = conn.tcp.Close()
		}
	})
	defer late.Stop()
	target := client.Target{Address: address, Export: o.name, Relayed: true, Client: hostOf(o.stream.RemoteAddr()), TLS: conn.policy}
	device := OfDevice(o.name)
	if device {
		target.Patient = o.stream.Patient()
	} else {
		target.Attempt = o.stream.NextAttempt()
	}
	_, export, err := client.Negotiate(ctx, greeting{conn.tcp, late}, target, true, conn.upgrade)
	var w *watchdog
	switch {
	case err != nil:
	case device && !target.Patient:
		// The original of a resent request must not arrive later, when the network recovers.
		err = socket.LimitDelivery(conn.tcp, wireTime)
	default:
		w = &watchdog{servers: servers, address: address, replaced: o.replaced(address)}
		err = socket.LimitDelivery(conn.tcp, 0) // TCP would also give up on a primary that only reads late
	}
	if err == nil {
		err = conn.tcp.SetLinger(0) // a close must discard the unsent requests
	}
	if err != nil {
		conn.close()
		if ended(ctx) {
			err = fmt.Errorf("%w: the primary at %s did not answer in time", block.ErrUnavailable, address)
		}
		return nil, err
	}
	info := block.Info{
		Size: export.Size, PreferredBlock: export.PreferredBlock,
		ReadOnly: export.ReadOnly(), MultiConn: export.MultiConn(), Resends: device,
		Served: export.Served, Census: export.Census, Term: export.Term,
	}
	look := func(ctx context.Context) (block.Info, error) { return o.exports.Describe(ctx, o.name) }
	return newDevice(conn, o.stream, info, look, w), nil
}

// OfDevice reports whether an export name is that of a numbered session, which only devices have.
func OfDevice(name string) bool { return strings.Count(name, "/") == 3 }

// hostOf returns the IP address of a client's host. It returns "" for this host, whose address the
// primary sees on the connection.
func hostOf(a net.Addr) string {
	tcp, ok := a.(*net.TCPAddr)
	if !ok || tcp.IP.IsLoopback() {
		return ""
	}
	return tcp.IP.String()
}

// greeting is a connection that the late timer closes unless the server's first byte arrives in
// time.
type greeting struct {
	*net.TCPConn
	late *time.Timer
}

// Read implements net.Conn.
func (g greeting) Read(p []byte) (int, error) {
	n, err := g.TCPConn.Read(p)
	if n > 0 {
		g.late.Stop()
	}
	return n, err
}
