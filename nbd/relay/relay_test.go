package relay_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/nbdtest"
	"github.com/gabion-storage/gabion/nbd/relay"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	id   = "11111111-2222-4333-8444-555555555555"
	name = id + "/token"
)

// server is an NBD server that has its own volumes and can relay to another server.
type server struct {
	*nbd.Server
	address     string
	exports     nbdtest.Exports
	volume      *nbdtest.Memory
	elsewhere   atomic.Pointer[string] // where it believes that volumes are served; nil: here
	unknown     atomic.Bool            // it cannot say
	asked       atomic.Int64
	tls         *tlstest.Policy
	clientGuard *socket.Guard
	relayGuard  *socket.Guard
	clientTLS   socket.DialPolicy
	relayTLS    socket.Policy
}

func (s *server) where(context.Context, block.VolumeID) (string, error) {
	s.asked.Add(1)
	if s.unknown.Load() {
		return "", fmt.Errorf("%w: nobody knows", block.ErrUnavailable)
	}
	if at := s.elsewhere.Load(); at != nil {
		return *at, nil
	}
	return "", nil
}

// start starts a server. It requires TLS in tests whose names begin with TestTLS.
func start(t *testing.T, changes ...func(*server, *nbd.Config)) *server {
	t.Helper()
	s := &server{volume: nbdtest.NewMemory(48 << 20)}
	s.exports.Volumes = map[string]*nbdtest.Memory{name: s.volume, name + "/1/7": s.volume}
	config := nbd.Config{
		OpenTimeout: 2 * time.Second,
		Budget:      budget.New(budget.Minimum), ConnectionBytes: block.MaxPayload,
		BootTime: func() time.Duration { return 0 }, // a busy machine must not look like a stopped process
	}
	if strings.HasPrefix(t.Name(), "TestTLS") {
		s.tls = tlstest.New(t, tlstest.Required)
		s.clientGuard, s.relayGuard = newGuard(t, s.tls.NBD()), newGuard(t, s.tls)
		config.Guard, config.RelayGuard = s.clientGuard, s.relayGuard
		s.clientTLS = socket.Fixed(tlstest.Config(t, tlstest.Node))
		s.relayTLS = s.tls
	}
	config.Exports = relay.New(&s.exports, s.where, s.relayTLS)
	for _, change := range changes {
		change(s, &config)
	}
	var err error
	s.Server, err = nbd.New(config)
	testkit.Check(t, err)
	ln := loopback.Listen(t)
	s.address = ln.Addr().String()
	served := make(chan error, 1)
	go func() { served <- s.Serve(context.Background(), ln) }()
	c, err := net.Dial("tcp", s.address) // which is taken once the server serves
	testkit.Check(t, err)
	_, err = c.Read(make([]byte, 1))
	testkit.Check(t, errors.Join(err, c.Close()))
	t.Cleanup(func() {
		s.volume.Release()
		s.stop(t)
		testkit.Check(t, <-served)
	})
	return s
}

func (s *server) stop(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	testkit.Check(t, s.Shutdown(ctx))
}

// pair is two servers, of which the first relays every client to the second.
func pair(t *testing.T) (first, second *server) {
	second = start(t)
	first = start(t)
	first.elsewhere.Store(&second.address)
	return first, second
}

func (s *server) dial(name string) (*client.Client, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	return client.Dial(ctx, client.Target{Network: "tcp", Address: s.address, Export: name, TLS: s.clientTLS}, client.Config{})
}

// stream is a connection of the first server without a socket.
type stream struct {
	*nbdtest.Stream
	from net.Addr
}

func (s stream) RemoteAddr() net.Addr { return s.from }

// A relayed volume meets the same contract as a local Device.
func TestConformance(t *testing.T) {
	for name, async := range map[string]bool{"in line": false, "async": true} {
		t.Run(name, func(t *testing.T) {
			nbdtest.Conformance(t, func(t *testing.T, s block.Stream) block.Device {
				there := start(t)
				there.volume.Async = async
				return open(t, there, s)
			})
		})
	}
}

func open(t *testing.T, there *server, s block.Stream) block.Device {
	t.Helper()
	where := func(context.Context, block.VolumeID) (string, error) { return there.address, nil }
	e := relay.New(&nbdtest.Exports{}, where, there.relayTLS)
	d, err := e.Open(t.Context(), name, stream{s.(*nbdtest.Stream), &net.TCPAddr{IP: net.IPv4(192, 0, 2, 7)}})
	testkit.Check(t, err)
	return d
}

// A client sees what it would at the volume's server: size, flags, errors of requests.
func TestSeesTheSame(t *testing.T) {
	for _, readOnly := range []bool{false, true} {
		first, second := pair(t)
		second.volume.ReadOnly = readOnly
		second.volume.Fail = func(r *block.Request) error {
			if r.Offset == 1<<20 {
				return fmt.Errorf("full: %w", block.ErrNoSpace)
			}
			return nil
		}
		direct, err := second.dial(name)
		testkit.Check(t, err)
		relayed, err := first.dial(name)
		testkit.Check(t, err)
		if direct.Export() != relayed.Export() {
			t.Errorf("%+v through another server, %+v directly", relayed.Export(), direct.Export())
		}
		for _, c := range []*client.Client{direct, relayed} {
			want := block.ErrNoSpace
			if readOnly {
				want = block.ErrPermission
			}
			if _, err := c.WriteAt(make([]byte, 4096), 1<<20); !errors.Is(err, want) {
				t.Errorf("%v, want %v", err, want)
			}
			testkit.Check(t, c.Close())
		}
	}
}

// A relayed refusal keeps its original message and code.
func TestRefusals(t *testing.T) {
	first, second := pair(t)
	second.exports.Refuse = map[string]error{}
	for i, refusal := range []error{
		block.ErrCacheLost, block.ErrNotFound, block.ErrPermission, block.ErrStale, block.ErrInvalid, block.ErrInUse, block.ErrPrecondition,
	} {
		export := fmt.Sprintf("%s/%d", name, i)
		second.exports.Refuse[export] = fmt.Errorf("for reason %d: %w", i, refusal)
		var told [2]string
		for k, s := range []*server{second, first} {
			_, err := s.dial(export)
			refused := (*client.RefusedError)(nil)
			if !errors.As(err, &refused) {
				t.Fatalf("%v: %v", refusal, err)
			}
			told[k] = fmt.Sprintf("%#x %s", refused.Code, refused.Text)
		}
		if told[0] != told[1] {
			t.Errorf("%v: %q directly, %q through another server", refusal, told[0], told[1])
		}
	}
	if n := first.asked.Load(); n != 7 {
		t.Errorf("asked %d times where the volume is for 7 refusals that are final", n)
	}
}

// Two servers that each believe the other one to serve a volume do not pass a client round in
// circles.
func TestNoCircles(t *testing.T) {
	first, second := pair(t)
	second.elsewhere.Store(&first.address)
	c, err := first.dial(name)
	testkit.Check(t, err)
	testkit.Check(t, c.Flush())
	if first.volume.Streams() != 0 || second.volume.Streams() != 1 {
		t.Errorf("%d and %d streams, want 0 and 1", first.volume.Streams(), second.volume.Streams())
	}
	testkit.Check(t, c.Close())
}

// Two servers each read more for the other's clients than they have memory for. Unread replies must
// not hold memory that the other server's replies need.
func TestServersDoNotWaitForEachOther(t *testing.T) {
	const clients, depth = 4, 4
	first, second := pair(t)
	second.elsewhere.Store(&first.address)
	var came atomic.Int64
	begin := make(chan struct{})
	for _, s := range []*server{first, second} {
		s.volume.Async = true
		s.volume.Fail = func(*block.Request) error { came.Add(1); <-begin; return nil }
	}
	done := make(chan *client.Call, 2*clients*depth)
	for _, s := range []*server{first, second} {
		for range clients {
			c, err := s.dial(name)
			testkit.Check(t, err)
			defer c.Abort()
			p := make([]byte, 8<<20)
			for range depth {
				c.Start(&client.Call{Op: block.OpRead, Data: p, Done: done})
			}
		}
	}
	for end := time.Now().Add(30 * time.Second); came.Load() < int64(cap(done)); time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("%d requests came", came.Load())
		}
	}
	close(begin)
	for i := range cap(done) {
		select {
		case call := <-done:
			testkit.Check(t, call.Err)
		case <-time.After(30 * time.Second):
			t.Fatalf("no reply after the first %d", i)
		}
	}
}

// A session waits while no server can serve the volume. The client may disconnect meanwhile.
func TestWaitsForTheNextServer(t *testing.T) {
	first, second := pair(t)
	first.unknown.Store(true)
	if _, err := first.dial(name); err == nil || !strings.Contains(err.Error(), "nobody knows") {
		t.Errorf("%v, want the reason at the end of the time for opening", err)
	}
	opened := make(chan error, 1)
	asked := first.asked.Load()
	go func() {
		c, err := first.dial(name)
		if err == nil {
			err = c.Close()
		}
		opened <- err
	}()
	for end := time.Now().Add(10 * time.Second); first.asked.Load() < asked+3; time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("it does not ask again")
		}
	}
	first.unknown.Store(false)
	testkit.Check(t, <-opened)
	if n := second.exports.Calls.Load(); n == 0 {
		t.Error("it was not served at the second server")
	}
}

// If the primary is unreachable, the local server is tried next.
func TestUnreachableIsTriedHere(t *testing.T) {
	first, second := pair(t)
	second.stop(t)
	c, err := first.dial(name)
	testkit.Check(t, err)
	testkit.Check(t, c.Close())

	// The local server cannot serve it either. The client waits, and finally gets the cause.
	first.exports.Refuse = map[string]error{name: fmt.Errorf("%w: %w: no copy here", block.ErrUnavailable, block.ErrPrecondition)}
	began := time.Now()
	if _, err := first.dial(name); !errors.Is(err, block.ErrUnavailable) || time.Since(began) < 2*time.Second {
		t.Errorf("%v after %v", err, time.Since(began))
	}
}

// A server that is stopped takes connections and says nothing.
func TestSilentServer(t *testing.T) {
	ln := loopback.Listen(t)
	defer ln.Close()
	first := start(t)
	silent := ln.Addr().String()
	first.elsewhere.Store(&silent)
	c, err := first.dial(name)
	testkit.Check(t, err)
	testkit.Check(t, c.Close())
}

// The primary receives the client's address, which its rules for same-host devices depend on.
func TestTheClientsAddressIsPassedOn(t *testing.T) {
	there := start(t)
	from := make(chan string, 2)
	there.exports.Opening = func(_ context.Context, _ string, s block.Stream) error {
		from <- fmt.Sprint(s.RemoteAddr(), " ", s.Relayed())
		return nil
	}
	open(t, there, nbdtest.NewStream()).Disconnect()
	if got := <-from; got != "192.0.2.7:0 true" {
		t.Errorf("the other server heard %q", got)
	}
	first := start(t) // its client is on its own host, so whatever that one's address is, the other server sees it
	first.elsewhere.Store(&there.address)
	c, err := first.dial(name)
	testkit.Check(t, err)
	testkit.Check(t, c.Close())
	if got := <-from; !strings.HasPrefix(got, "127.0.0.1:") || !strings.HasSuffix(got, " true") {
		t.Errorf("the other server heard %q", got)
	}
}

// The volume grows while a client is connected through another server.
func TestGrowth(t *testing.T) {
	first, second := pair(t)
	nc, err := net.Dial("tcp", first.address)
	testkit.Check(t, err)
	defer nc.Close()
	_, _, err = client.Negotiate(t.Context(), nc, client.Target{Export: name}, false, nil)
	testkit.Check(t, err)
	beyond := wire.Request{Command: 1, Offset: 48 << 20, Length: 512}
	errno := func() byte {
		_, err := nc.Write(append(beyond.Append(nil), make([]byte, 512)...))
		testkit.Check(t, err)
		var p [wire.SimpleReplySize]byte
		_, err = nc.Read(p[:])
		testkit.Check(t, err)
		return p[7]
	}
	if got := errno(); got != byte(wire.ENOSPC) {
		t.Errorf("errno %d beyond the end", got)
	}
	second.volume.Grow(64 << 20)
	first.volume.Grow(64 << 20) // Describe queries the cluster, so it is correct on any server
	if got := errno(); got != 0 {
		t.Errorf("errno %d after the volume grew", got)
	}
}

// H03, H04: when a client disconnects, the relay waits for requests in flight at the primary.
// Parked requests are dropped.
func TestH04TheEndWaitsForTheOtherServer(t *testing.T) {
	there := start(t)
	there.volume.Hold = func(r *block.Request) bool { return r.Op == block.OpWrite }
	s := nbdtest.NewStream()
	d := open(t, there, s)
	var batch []*block.Request
	for i := range int64(1000) {
		batch = append(batch, &block.Request{Op: block.OpWrite, Offset: i * 4096, Length: 4096, Data: make([]byte, 4096)})
	}
	s.Submit(d, batch...)
	d.Disconnect()
	if there.volume.Streams() != 0 || s.Pending() != 0 {
		t.Errorf("%d streams there, %d requests here", there.volume.Streams(), s.Pending())
	}
	there.volume.Release()
	if n := there.volume.Allocated(); n != 0 {
		t.Errorf("%d bytes were written afterwards", n)
	}
}

// A departed client's connection ends even if the primary is stalled.
func TestTheEndDoesNotWaitForAStoppedServer(t *testing.T) {
	first, second := pair(t)
	inside, goOn := make(chan struct{}), make(chan struct{})
	second.volume.Fail = func(r *block.Request) error {
		if r.Op == block.OpFlush {
			close(inside)
			<-goOn
		}
		return nil
	}
	defer close(goOn)
	c, err := first.dial(name)
	testkit.Check(t, err)
	c.Start(&client.Call{Op: block.OpFlush, Done: make(chan *client.Call, 1)})
	<-inside
	c.Abort()
	first.stop(t)
}

// When the volume's server dies a device's connection ends, so that it reconnects.
func TestTheEndOfTheOtherServerIsPassedOn(t *testing.T) {
	first, second := pair(t)
	c, err := first.dial(name + "/1/7")
	testkit.Check(t, err)
	second.stop(t)
	if _, err := c.ReadAt(make([]byte, 512), 0); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("%v, want the end of the connection", err)
	}
	c.Abort()
}

func TestOnlyDevicesNumberTheirSessions(t *testing.T) {
	for name, want := range map[string]bool{"": false, "id/token": false, "id/token/1/2": true, "id/token/1/2/3": false} {
		if relay.OfDevice(name) != want {
			t.Errorf("%q", name)
		}
	}
}

// A volume moves from server to server, its client stays where it is: it sees neither an error nor
// a broken connection.
func TestMovesFromServerToServer(t *testing.T) {
	first, second, third := start(t), start(t), start(t)
	for _, s := range []*server{second, third} {
		s.exports.Volumes = first.exports.Volumes
	}
	c, err := first.dial(name)
	testkit.Check(t, err)
	p := make([]byte, 4096)
	for i := range 200 {
		for k := range p {
			p[k] = byte(i + k)
		}
		done := make(chan *client.Call, 33)
		for k := range 32 {
			c.Start(&client.Call{Op: block.OpWrite, Offset: int64(k) * 4096, Data: p, Done: done})
		}
		c.Start(&client.Call{Op: block.OpFlush, Done: done})
		switch i % 3 { // here, there, elsewhere
		case 0:
			first.elsewhere.Store(nil)
		case 1:
			first.elsewhere.Store(&second.address)
		case 2:
			first.elsewhere.Store(&third.address)
		}
		first.volume.Move()
		for range 33 {
			testkit.Check(t, (<-done).Err)
		}
		got := make([]byte, len(p))
		if _, err := c.ReadAt(got, 31*4096); err != nil || !bytes.Equal(got, p) {
			t.Fatalf("round %d: %v", i, err)
		}
	}
	testkit.Check(t, c.Close())
}

// A server stops after handing over its volumes. Clients relayed by another server stay connected,
// even if they were idle.
func TestIdleClientsOutliveAServerThatStops(t *testing.T) {
	first, second := pair(t)
	first.exports.Volumes = second.exports.Volumes
	c, err := first.dial(name)
	testkit.Check(t, err)
	testkit.Check(t, c.Flush())
	second.volume.Move()
	first.elsewhere.Store(nil)
	second.stop(t)
	if _, err := c.BlockStatus(0, 1<<20); err != nil {
		t.Error(err)
	}
	testkit.Check(t, c.Flush())
	testkit.Check(t, c.Close())
}

func newGuard(t testing.TB, p socket.Policy) *socket.Guard {
	g := socket.NewGuard(p, slog.New(slog.DiscardHandler))
	t.Cleanup(g.Close)
	return g
}
