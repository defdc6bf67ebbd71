package relay_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/nbdtest"
	"github.com/gabion-storage/gabion/nbd/relay"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// primary is a server that answers attempts. Each has a volume of its own, so that a test sees
// where a request was executed.
type primary struct {
	*server
	*nbdtest.Exports
	path      *path
	parks     atomic.Bool // requests wait, as for space
	parked    atomic.Int64
	outage    atomic.Bool // the metadata service does not answer
	lookups   atomic.Int64
	refusal   atomic.Pointer[error]
	term      atomic.Pointer[block.Term] // its answer to a patient client
	writerAge atomic.Int64               // of its census

	mu       sync.Mutex
	attempts []block.Attempt
	stream   block.Stream // the latest
}

var served = block.Served{CacheEpoch: 3, Generation: 5}

type answered struct {
	block.Device
	census block.Census
}

func (d answered) Info() block.Info {
	info := d.Device.Info()
	info.Served, info.Census = served, d.census
	return info
}

func (p *primary) Open(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	a := s.NextAttempt()
	p.mu.Lock()
	p.attempts, p.stream = append(p.attempts, a), s
	p.mu.Unlock()
	if err := p.refusal.Load(); err != nil {
		return nil, *err
	}
	d, err := p.Exports.Open(ctx, name, s)
	if err == nil && s.Patient() {
		return inTerm{d, *p.term.Load()}, nil
	}
	if err != nil || a.Number == 0 {
		return d, err
	}
	return answered{d, block.Census{WriterAge: time.Duration(p.writerAge.Load())}}, nil
}

func (p *primary) Describe(ctx context.Context, name string) (block.Info, error) {
	defer p.lookups.Add(1)
	if p.outage.Load() {
		return block.Info{}, block.ErrUnavailable
	}
	return p.Exports.Describe(ctx, name)
}

func (p *primary) seen() []block.Attempt {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.attempts)
}

// trio is the client's own server, which relays to old, and the server that succeeds old.
type trio struct{ own, old, next *primary }

func newTrio(t *testing.T, changes ...func(*nbd.Config)) trio {
	t.Parallel()
	one := func() *primary {
		p := new(primary)
		start(t, func(s *server, c *nbd.Config) {
			p.server, p.Exports, c.Exports = s, &s.exports, relay.New(p, s.where, s.relayTLS)
			s.volume.Hold = func(*block.Request) bool { return p.parks.Load() && p.parked.Add(1) > 0 }
			for _, change := range changes {
				change(c)
			}
		})
		p.path = newPath(t, p.address)
		return p
	}
	r := trio{old: one(), next: one(), own: one()}
	r.grant(r.old)
	return r
}

func (r trio) grant(p *primary) {
	if p == r.own {
		r.own.elsewhere.Store(nil)
	} else {
		r.own.elsewhere.Store(&p.path.address)
	}
}

func (r trio) connect(t *testing.T) *client.Client {
	c, err := r.own.dial(name)
	testkit.Check(t, err)
	t.Cleanup(c.Abort)
	return c
}

const parkedWrites = 8

// park leaves writes to one block unanswered at a primary. The result waits for their outcome.
func (p *primary) park(t *testing.T, c *client.Client) func() error {
	p.parks.Store(true)
	done := make(chan *client.Call, parkedWrites)
	for i := range byte(parkedWrites) {
		c.Start(&client.Call{Op: block.OpWrite, Data: bytes.Repeat([]byte{i + 1}, 4096), Done: done})
	}
	testkit.Eventually(t, 30*time.Second, "the writes are parked", func() bool { return p.parked.Load() == parkedWrites })
	return func() (err error) {
		testkit.Eventually(t, 30*time.Second, "the writes have ended", func() bool { return len(done) == parkedWrites })
		for range parkedWrites {
			err = errors.Join(err, (<-done).Err)
		}
		return err
	}
}

func (p *primary) holds(t *testing.T, want byte) {
	t.Helper()
	var got [1]byte
	if p.volume.ReadAt(got[:], 0); got[0] != want {
		t.Errorf("the block holds write %d, want %d", got[0], want)
	}
}

func wantError(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestFailoverResendsInOrder(t *testing.T) {
	for failure, strike := range map[string]func(*testing.T, trio){
		"killed":           func(_ *testing.T, r trio) { r.old.path.reset() },
		"stopped":          func(t *testing.T, r trio) { r.old.stop(t) },
		"frozen":           func(_ *testing.T, r trio) { r.old.path.frozen.Store(true) },
		"replaced unaware": func(*testing.T, trio) {},
		"the next one freezes in its handshake": func(t *testing.T, r trio) {
			r.next.path.allowed.Store(20)
			r.next.path.freezes.Store(true)
			r.old.path.reset()
			testkit.Eventually(t, 30*time.Second, "the relay tries to take over", func() bool { return len(r.own.seen()) > 0 })
			r.next.path.frozen.Store(false)
		},
	} {
		t.Run(failure, func(t *testing.T) {
			r := newTrio(t)
			r.own.refusal.Store(&block.ErrUnavailable)
			outcome := r.old.park(t, r.connect(t))
			r.grant(r.next)
			strike(t, r)
			testkit.Check(t, outcome())
			r.next.holds(t, parkedWrites)
			first, second := r.old.seen()[0], r.next.seen()[0]
			if !first.Last.IsZero() || second.Last != served || second.Stream != first.Stream || second.Number <= first.Number {
				t.Errorf("attempt %+v follows %+v", second, first)
			}
		})
	}
}

// The client's server serves it, hands over, becomes the primary again, and is deposed.
func TestFailoverToAndFromTheOwnServer(t *testing.T) {
	r := newTrio(t)
	r.grant(r.own)
	c := r.connect(t)
	r.grant(r.old)
	r.own.volume.Move()
	outcome := r.old.park(t, c)
	r.grant(r.own)
	r.old.path.reset()
	testkit.Check(t, outcome())
	r.own.holds(t, parkedWrites)
	r.grant(r.next)
	r.own.mu.Lock()
	r.own.stream.Close(fmt.Errorf("%w: deposed", block.ErrUnavailable))
	r.own.mu.Unlock()
	testkit.Check(t, c.Flush())
	for _, p := range []*primary{r.old, r.next} {
		if a := p.seen()[0]; a.Last != served || a.Stream != r.own.seen()[0].Stream {
			t.Errorf("attempt %+v does not continue the stream", a)
		}
	}
}

// The reply to a read that takes the connection's whole budget stops halfway. An earlier read is
// resent before it and needs that memory.
func TestFailoverInTheMiddleOfARead(t *testing.T) {
	r := newTrio(t)
	c, want := r.connect(t), bytes.Repeat([]byte{9}, block.MaxPayload)
	r.next.volume.WriteAt(want, 0)
	done := make(chan *client.Call, 2)
	r.old.parks.Store(true)
	c.Start(&client.Call{Op: block.OpRead, Data: make([]byte, 1<<20), Done: done})
	testkit.Eventually(t, 30*time.Second, "the first read is parked", func() bool { return r.old.parked.Load() == 1 })
	r.old.parks.Store(false)
	r.old.path.allowed.Store(1 << 20)
	r.old.path.freezes.Store(true)
	r.grant(r.next)
	c.Start(&client.Call{Op: block.OpRead, Data: make([]byte, len(want)), Done: done})
	testkit.Eventually(t, 30*time.Second, "both reads are answered", func() bool { return len(done) == 2 })
	for range 2 {
		if call := <-done; call.Err != nil || !bytes.HasPrefix(want, call.Data) {
			t.Errorf("a read of %d bytes has wrong data: %v", len(call.Data), call.Err)
		}
	}
}

func TestFailoverDuringBlockStatus(t *testing.T) {
	r := newTrio(t)
	c := r.connect(t)
	r.old.path.allowed.Store(wire.ChunkHeaderSize)
	got, err := c.BlockStatus(0, 1<<20)
	if err != nil || !slices.Equal(got, []block.Status{{Length: 1 << 20}}) {
		t.Errorf("%+v, %v, want data", got, err)
	}
	testkit.Check(t, c.Flush())
}

func TestFailoverSparesASlowPrimary(t *testing.T) {
	r := newTrio(t)
	testkit.Check(t, r.connect(t).Flush()) // and then idle, without keepalives
	outcome := r.old.park(t, r.connect(t))
	asked := r.own.asked.Load()
	testkit.Eventually(t, 30*time.Second, "the relay has checked who the primary is", func() bool { return r.own.asked.Load() > asked })
	r.old.parks.Store(false)
	r.old.volume.Release()
	testkit.Check(t, outcome())
	if got := r.old.seen(); len(got) != 2 || got[0].Stream == got[1].Stream {
		t.Errorf("two connections made the attempts %+v", got)
	}
}

func TestFailoverRefused(t *testing.T) {
	closed := block.ErrUnavailable
	for refusal, want := range map[error]error{block.ErrCacheLost: block.ErrIO, block.ErrPermission: closed, block.ErrInUse: closed} {
		t.Run(refusal.Error(), func(t *testing.T) {
			r := newTrio(t)
			c := r.connect(t)
			outcome := r.old.park(t, c)
			r.next.refusal.Store(&refusal)
			r.grant(r.next)
			r.old.path.reset()
			wantError(t, outcome(), want)
			r.next.refusal.Store(nil)
			wantError(t, c.Flush(), want)
			r.next.holds(t, 0)
		})
	}
}

// A refusal that sends a new client to another server does not end a waiting one.
func TestFailoverPastServersThatMayNotServe(t *testing.T) {
	r := newTrio(t)
	outcome := r.old.park(t, r.connect(t))
	behind := fmt.Errorf("%w: %w: this replica is out", block.ErrUnavailable, block.ErrPrecondition)
	for _, p := range []*primary{r.own, r.next} {
		p.refusal.Store(&behind)
		r.grant(p)
		r.old.path.reset()
		testkit.Eventually(t, 30*time.Second, "the relay retries", func() bool { return len(p.seen()) > 1 })
	}
	r.next.refusal.Store(nil)
	testkit.Check(t, outcome())
}

func TestFailoverTimesOut(t *testing.T) {
	r := newTrio(t, func(c *nbd.Config) { c.FailoverTimeout = 100 * time.Millisecond })
	outcome := r.old.park(t, r.connect(t))
	r.own.unknown.Store(true)
	r.old.path.reset()
	wantError(t, outcome(), block.ErrUnavailable)
}

// The retries end with the connection, even if its reader is waiting for a request slot.
func TestFailoverEndsWithTheConnection(t *testing.T) {
	for _, end := range []string{"hang-up", "shutdown"} {
		t.Run(end, func(t *testing.T) {
			r := newTrio(t, func(c *nbd.Config) { c.MaxRequests = 2 })
			nc, err := net.Dial("tcp", r.own.address)
			testkit.Check(t, err)
			defer nc.Close()
			_, _, err = client.Negotiate(t.Context(), nc, client.Target{Export: name}, false, nil)
			testkit.Check(t, err)
			r.old.parks.Store(true)
			_, err = nc.Write(bytes.Repeat(wire.Request{Command: wire.CmdFlush}.Append(nil), 4))
			testkit.Check(t, err)
			testkit.Eventually(t, 30*time.Second, "the slots are taken", func() bool { return r.old.parked.Load() == 2 })
			r.own.unknown.Store(true)
			r.old.path.reset()
			testkit.Eventually(t, 30*time.Second, "the relay retries", func() bool { return r.own.asked.Load() > 2 })
			if end == "shutdown" {
				r.own.stop(t)
			} else {
				nc.Close()
			}
			testkit.Eventually(t, 30*time.Second, "the connection is gone", func() bool { return r.own.Stats().Connections == 0 })
		})
	}
}

// Devices and followers resend by themselves, so no server may do it for them.
func TestFailoverIsForPlainClientsOnly(t *testing.T) {
	r := newTrio(t)
	follow := func(export string) *client.Client {
		target := client.Target{Network: "tcp", Address: r.own.address, Export: export}
		c, err := client.Follow(t.Context(), []client.Target{target}, client.Config{Timeout: time.Minute})
		testkit.Check(t, err)
		t.Cleanup(c.Abort)
		return c
	}
	testkit.Check(t, follow(name+"/1/7").Close())
	if got := r.old.seen(); !slices.Equal(got, []block.Attempt{{}}) {
		t.Errorf("a device made the attempts %+v", got)
	}
	outcome := r.old.park(t, follow(name))
	r.grant(r.next)
	r.old.path.reset()
	testkit.Check(t, outcome())
	if a := r.next.seen()[0]; !a.Last.IsZero() {
		t.Errorf("the relay resumed a follower's stream with the attempt %+v", a)
	}
}

// The census crosses the wire, and the relay compares it with the age of its writes.
func TestFailoverEndsAfterANewerWriter(t *testing.T) {
	for writerAge, want := range map[time.Duration]error{time.Nanosecond: block.ErrUnavailable, time.Hour: nil} {
		t.Run(writerAge.String(), func(t *testing.T) {
			r := newTrio(t)
			r.next.writerAge.Store(int64(writerAge))
			outcome := r.old.park(t, r.connect(t))
			r.grant(r.next)
			r.old.path.reset()
			if wantError(t, outcome(), want); want != nil {
				r.next.holds(t, 0)
			}
		})
	}
}

// overdue is a context whose deadline has passed, but whose timer has not fired yet.
type overdue struct{ context.Context }

func (overdue) Deadline() (time.Time, bool) { return time.Unix(1, 0), true }

// A dial notices the deadline before the context does. Its timeout must not hide the real cause.
func TestOpenKeepsTheCauseAtItsDeadline(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	cause, tries := fmt.Errorf("%w: the cause", block.ErrUnavailable), 0
	where := func(context.Context, block.VolumeID) (string, error) {
		if tries++; tries == 1 {
			return "", cause
		} else if tries == 3 {
			cancel()
		}
		return "", fmt.Errorf("%w: i/o timeout", block.ErrUnavailable)
	}
	_, err := relay.New(&nbdtest.Exports{}, where, nil).Open(overdue{ctx}, name, nbdtest.NewStream())
	if !errors.Is(err, cause) {
		t.Errorf("Open failed with %v, want %v", err, cause)
	}
}
