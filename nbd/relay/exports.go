package relay

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/socket"
	"github.com/pojntfx/go-nbd/pkg/protocol"
	"golang.org/x/sys/unix"
)

const (
	greetTime = time.Second            // for a server to take a connection and greet; one that is stopped does not
	wireTime  = 500 * time.Millisecond // for a device's requests to be taken by the other server; see the server's DESIGN.md

	// The pause between two tries to open a volume, and the time limit of one try to reopen it. Both
	// grow with the outage.
	minPause, maxPause = 20 * time.Millisecond, time.Second
	minTry, maxTry     = 3 * time.Second, 30 * time.Second
)

// Where tells where a volume is to be served now: the address of that server, or
// "" for this one. ErrUnavailable: that is not known for the moment.
type Where func(ctx context.Context, id block.VolumeID) (address string, err error)

// Exports is this server's, and through it those of all others.
type Exports struct {
	nbd.Exports // of what is served here
	where       Where
}

// New returns here's exports with those of the servers that where names.
func New(here nbd.Exports, where Where) *Exports { return &Exports{here, where} }

// Open implements nbd.Exports. While the volume has no primary, as during a failover, it retries
// until ctx ends.
func (e *Exports) Open(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	id, err := block.ParseUUID(name[:min(len(name), 36)])
	c, _ := s.(nbd.Client)
	if err != nil || c == nil || c.Relayed() { // two servers that disagree must not pass a client round in circles
		return e.Exports.Open(ctx, name, s)
	}
	o := &opening{
		exports: e, id: block.VolumeID{UUID: id}, name: name, stream: s, client: c,
		began: time.Now(), resumes: !block.NextAttempt(s).Last.IsZero(),
	}
	for {
		d, err := o.try(ctx)
		if err == nil || !o.passing(err) {
			return d, err
		}
		select {
		case <-time.After(min(max(time.Since(o.began)/50, minPause), maxPause)):
		case <-ctx.Done():
			return nil, err
		}
	}
}

// opening is one call of Open for a client of this server.
type opening struct {
	exports *Exports
	id      block.VolumeID
	name    string
	stream  block.Stream
	client  nbd.Client
	began   time.Time
	resumes bool // a primary has served the stream before, and its client is waiting
}

func (o *opening) try(ctx context.Context) (block.Device, error) {
	address, err := o.exports.where(ctx, o.id)
	if err != nil {
		return nil, err
	}
	if address == "" {
		return o.local(ctx)
	}
	far, err := o.relay(ctx, address)
	if err == nil {
		return far, nil
	}
	if refused := (*client.RefusedError)(nil); errors.As(err, &refused) {
		return nil, err
	}
	// It cannot be reached. Whether it is to be replaced, and by whom, is for the metadata service to say.
	d, refusal := o.local(ctx)
	if errors.Is(refusal, block.ErrUnavailable) || errors.Is(refusal, block.ErrPrecondition) { // another one may
		return nil, err
	}
	return d, refusal
}

// passing reports whether an export may be opened a moment later that could not be now.
func (o *opening) passing(err error) bool {
	if refused := (*client.RefusedError)(nil); errors.As(err, &refused) {
		return refused.Code == wire.RepErrShutdown
	}
	return errors.Is(err, block.ErrUnavailable) && (o.resumes || !errors.Is(err, block.ErrPrecondition))
}

// limit bounds one try to resume, because the next primary may freeze in its handshake too.
func (o *opening) limit(ctx context.Context) (context.Context, context.CancelFunc) {
	if !o.resumes {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, min(minTry+time.Since(o.began)/2, maxTry))
}

// local opens the export on this server.
func (o *opening) local(ctx context.Context) (block.Device, error) {
	ctx, cancel := o.limit(ctx)
	defer cancel()
	return o.exports.Exports.Open(ctx, o.name, o.stream)
}

// relay opens the export on another server.
func (o *opening) relay(ctx context.Context, address string) (*device, error) {
	ctx, cancel := o.limit(ctx)
	defer cancel()
	conn, err := dial(ctx, address)
	if err != nil {
		return nil, err
	}
	late := time.AfterFunc(greetTime, func() { _ = conn.Close() })
	defer late.Stop()
	target := client.Target{Address: address, Export: o.name, Relayed: true, Client: hostOf(o.client.RemoteAddr())}
	device := OfDevice(o.name)
	if !device {
		target.Attempt = block.NextAttempt(o.stream)
	}
	export, err := client.Handshake(ctx, greeting{conn, late}, target, true)
	if err == nil && device {
		err = dropLate(conn)
	}
	if err != nil {
		_ = conn.Close()
		return nil, explain(ctx, address, err)
	}
	info := block.Info{
		Size: export.Size, MinBlock: export.MinBlock, PreferredBlock: export.PreferredBlock,
		ReadOnly: export.ReadOnly(), MultiConn: export.MultiConn(), Resends: device, Served: export.Served,
	}
	look := func(ctx context.Context) (block.Info, error) { return o.exports.Describe(ctx, o.name) }
	replaced := func(ctx context.Context) bool {
		now, err := o.exports.where(ctx, o.id)
		return err == nil && ctx.Err() == nil && now != address
	}
	return newDevice(conn, o.stream, info, look, replaced), nil
}

// explain is what a client is told when an export was not opened at another server.
func explain(ctx context.Context, address string, err error) error {
	if ctx.Err() != nil {
		return fmt.Errorf("%w: the primary at %s did not answer in time", block.ErrUnavailable, address)
	}
	refused := (*client.RefusedError)(nil)
	if errors.As(err, &refused) && refused.Code == protocol.NEGOTIATION_TYPE_REPLY_ERR_UNSUPPORTED {
		return fmt.Errorf("%w: the volume is served at %s, by an older version that does not accept relayed sessions: connect there directly",
			block.ErrPrecondition, address)
	}
	return err
}

// OfDevice reports whether an export name is that of a numbered session, which only devices have.
func OfDevice(name string) bool { return strings.Count(name, "/") == 3 }

// hostOf is the IP address of a client's host; "": it is this one, which the other server sees by itself.
func hostOf(a net.Addr) string {
	tcp, ok := a.(*net.TCPAddr)
	if !ok || tcp.IP.IsLoopback() {
		return ""
	}
	return tcp.IP.String()
}

func dial(ctx context.Context, address string) (*net.TCPConn, error) {
	c, err := socket.Dial(ctx, address)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	conn := c.(*net.TCPConn)
	if err := socket.Prepare(conn); err != nil {
		_ = conn.Close()
		return nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	return conn, nil
}

// greeting is a connection to a server that ends when it is late, unless a word was heard before.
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

// dropLate makes a connection fail if the peer does not accept sent data in time. A kernel device
// resends a request after its timeout, and the original must not arrive later, when the network
// recovers.
func dropLate(conn *net.TCPConn) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}
	if cerr := raw.Control(func(fd uintptr) {
		err = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(wireTime.Milliseconds()))
	}); cerr != nil {
		return cerr
	}
	return err
}
