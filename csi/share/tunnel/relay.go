package tunnel

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/wait"
)

// Dialer connects to an NFS server.
type Dialer func(context.Context) (net.Conn, error)

// Relay is the server that the kernel's NFS client sees. It passes the kernel's one connection on
// to the current route, and holds it open while that has no server. It is safe for concurrent use.
type Relay struct {
	listener *net.TCPListener
	links    *Links
	ended    func() // called after each connection to a server
	stop     func()
	running  sync.WaitGroup

	mu      sync.Mutex
	route   route
	kernel  *net.TCPConn // nil: not connected
	waiting time.Time    // since when the kernel has had no server; zero: it has, or needs none
	cause   error        // of the last failed dial
}

// route is one way to the server. Its context ends when another replaces it.
type route struct {
	name   string
	dial   Dialer
	ctx    context.Context
	cancel func()
}

// abandoned is the name of the last route.
const abandoned = "abandoned"

var errNoExporter = errors.New("no node exports it")

// Listen starts a relay without a route. It calls ended whenever a connection to a server has
// ended.
func Listen(at netip.AddrPort, links *Links, ended func()) (*Relay, error) {
	l, err := socket.Listen(at.String())
	if err != nil {
		return nil, fmt.Errorf("%w: the relay for NFS: %w", block.ErrUnavailable, err)
	}
	ctx, stop := context.WithCancel(context.Background())
	r := &Relay{listener: l.(*net.TCPListener), links: links, ended: ended, stop: stop}
	r.route.ctx, r.route.cancel = context.WithCancel(context.Background())
	r.running.Go(func() { r.accept(ctx) })
	return r, nil
}

// Close closes all connections.
func (r *Relay) Close() {
	r.stop()
	_ = r.listener.Close()
	r.running.Wait()
}

// Route sets the way to the server; nil means that there is none. Another name than the current
// route's ends its connection.
func (r *Relay) Route(name string, dial Dialer) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.route.name == name || r.route.name == abandoned {
		return
	}
	r.route.cancel()
	r.route, r.cause = route{name: name, dial: dial}, nil
	r.route.ctx, r.route.cancel = context.WithCancel(context.Background())
}

// Abandon makes every request fail, now and from now on.
func (r *Relay) Abandon() {
	r.Route(abandoned, func(context.Context) (net.Conn, error) {
		ours, theirs := net.Pipe()
		go func() { defer theirs.Close(); _ = refuse(theirs) }()
		return ours, nil
	})
}

// Abandoned reports whether Abandon was called.
func (r *Relay) Abandoned() bool { return r.current().name == abandoned }

func (r *Relay) current() route {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.route
}

// Probe tests the route. The server may close an earlier connection of this node for it.
func (r *Relay) Probe(ctx context.Context) error {
	c, err := r.current().connect(ctx)
	if err == nil {
		_ = c.Close()
	}
	return err
}

func (to route) connect(ctx context.Context) (net.Conn, error) {
	if to.dial == nil {
		return nil, errNoExporter
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(to.ctx, cancel)()
	return to.dial(ctx)
}

// Status describes a relay's connection.
type Status struct {
	Connected bool          // the kernel has a connection to the relay
	Replied   uint64        // bytes that the kernel has received on it
	Waiting   time.Duration // for how long it has had no server; 0: it has one
	Cause     error         // why; may be nil
}

// Served reports whether the kernel is connected to a server.
func (s Status) Served() bool { return s.Connected && s.Waiting == 0 }

// Status returns the current state.
func (r *Relay) Status() (s Status) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.waiting.IsZero() {
		s.Waiting, s.Cause = max(time.Since(r.waiting), 1), r.cause
	}
	if s.Connected = r.kernel != nil; !s.Connected {
		return s
	}
	if raw, err := r.kernel.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			if info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
				s.Replied = info.Bytes_acked
			}
		})
	}
	return s
}

// accept serves one connection at a time: the kernel opens another only after it has given up on
// the last.
func (r *Relay) accept(ctx context.Context) {
	end := func() {}
	defer func() { end() }()
	for ctx.Err() == nil {
		c, err := r.listener.AcceptTCP()
		if err != nil {
			wait.Sleep(ctx, retryPause)
			continue
		}
		if from := c.RemoteAddr().(*net.TCPAddr); !from.IP.IsLoopback() || from.Port >= 1024 {
			_ = c.Close() // only root on this node can use a privileged port
			continue
		}
		end()
		ctx, cancel := context.WithCancel(ctx)
		done := make(chan struct{})
		end = func() { cancel(); <-done }
		go func() { defer close(done); r.serve(ctx, c) }()
	}
}

func (r *Relay) serve(ctx context.Context, kernel *net.TCPConn) {
	defer context.AfterFunc(ctx, func() { _ = kernel.Close() })()
	defer kernel.Close()
	r.note(func() { r.kernel = kernel })
	defer r.note(func() { r.kernel = nil })
	for ctx.Err() == nil {
		if r.links.Draining() {
			<-ctx.Done() // the kernel would reconnect at once
			return
		}
		to := r.current()
		r.note(func() {
			if r.waiting.IsZero() {
				r.waiting = time.Now()
			}
		})
		server, err := to.connect(ctx)
		if err != nil {
			r.note(func() { r.cause = err })
			wait.SleepOr(ctx, retryPause, to.ctx.Done())
			continue
		}
		r.note(func() { r.waiting, r.cause = time.Time{}, nil })
		defer context.AfterFunc(to.ctx, func() { _, _ = server.Close(), kernel.Close() })()
		defer context.AfterFunc(ctx, func() { _ = server.Close() })()
		r.links.forward(kernel, server)
		r.ended()
		return
	}
}

func (r *Relay) note(change func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	change()
}
