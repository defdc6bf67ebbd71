package link

import (
	"context"
	"errors"
	"io"
	"net"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/iosched"
)

// A connection that ends completes everything outstanding once, with ErrUnavailable, and whatever
// comes later too.
func TestBrokenConnection(t *testing.T) {
	for name, end := range map[string]func(*Client, *Server){
		"by the server": func(_ *Client, s *Server) {
			ctx, cancel := context.WithCancel(context.Background())
			cancel() // the held writes do not end
			if s.Shutdown(ctx) == nil {
				t.Error("the server did not wait for its copy")
			}
		},
		"by the client": func(c *Client, _ *Server) { c.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			m := newReplica()
			m.gate = make(chan struct{})
			defer close(m.gate)
			s := server(t, m)
			c, err := new(Dialer).Dial(t.Context(), listen(t, s), hello)
			testkit.Check(t, err)
			done := make([]*posted, 2000) // more than the window takes
			for i := range done {
				done[i] = newPosted()
				c.start(&block.IO{Op: block.OpWrite, Generation: 1, Length: 4096, Data: make([]byte, 4096)}, done[i])
			}
			end(c, s)
			c.Close()
			late := newPosted()
			c.start(&block.IO{Op: block.OpTrim, Generation: 1, Length: 4096}, late)
			c.Close()
			for i, d := range append(done, late) {
				if d.told != 1 || !errors.Is(d.err, block.ErrUnavailable) {
					t.Fatalf("write %d was completed %d times, last with %v", i, d.told, d.err)
				}
			}
			if done[len(done)-1].unsettled != 0 || late.unsettled != 0 {
				t.Error("no Settle followed")
			}
		})
	}
}

// A closing connection waits for operations that have started on the replica. It drops the others
// and releases their credit.
func TestServerEndsWhatItBegan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplica()
		m.gate = make(chan struct{})
		s := server(t, m)
		c := pipe(t, s)
		defer c.Close()
		done := newPosted()
		for range 100 {
			c.start(&block.IO{Op: block.OpTrim, Generation: 1, Length: 4096}, done)
		}
		synctest.Wait()
		if m.running != iosched.MaxWorkers || m.credits != 100 {
			t.Errorf("%d are running, with %d credits", m.running, m.credits)
		}
		ended := false
		go func() {
			testkit.Check(t, s.Shutdown(context.Background()))
			ended = true
		}()
		synctest.Wait()
		if ended || done.told != 100 {
			t.Errorf("ended %v, %d completed", ended, done.told)
		}
		close(m.gate)
		synctest.Wait()
		if !ended || m.running != 0 || m.credits != 0 || len(m.calls) != iosched.MaxWorkers {
			t.Errorf("ended %v, %d are running, with %d credits; %d were done", ended, m.running, m.credits, len(m.calls))
		}
	})
}

// A closing connection also waits for posted operations, which have no worker.
func TestServerEndsWhatWasPosted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplica()
		m.posts, m.gate = true, make(chan struct{})
		s := server(t, m)
		c := pipe(t, s)
		done := newPosted()
		for i := range 100 {
			op := []block.Op{block.OpRead, block.OpWrite}[i%2]
			c.start(&block.IO{Op: op, Generation: 1, Length: 4096, Data: make([]byte, 4096)}, done)
		}
		synctest.Wait()
		c.Close()
		ended := false
		go func() {
			testkit.Check(t, s.Shutdown(context.Background()))
			ended = true
		}()
		synctest.Wait()
		if ended || m.running != 100 || m.credits != 50 {
			t.Errorf("ended %v, %d are running, with %d credits", ended, m.running, m.credits)
		}
		close(m.gate)
		synctest.Wait()
		if !ended || m.running != 0 || m.credits != 0 {
			t.Errorf("ended %v, %d are running, with %d credits", ended, m.running, m.credits)
		}
	})
}

// A client that does not read its replies does not block the disk's completions, which other
// clients share. It gets the replies intact later.
func TestAClientThatDoesNotReadHoldsUpNoDisk(t *testing.T) {
	m := newReplica()
	m.posts, m.slow = true, true
	copy(m.data, noise()[:smallSize])
	conn := raw(t, listen(t, server(t, m)))
	const requests = 900 // more than the sockets take
	for i := range requests {
		_, err := conn.Write(frame(request{op: opRead, cookie: uint64(i + 1), generation: 1, length: smallSize}, nil))
		testkit.Check(t, err)
	}
	for m.told.Load() < requests {
		runtime.Gosched()
	}
	p := make([]byte, replySize+smallSize)
	for left := requests; left > 0; {
		_, err := io.ReadFull(conn, p[:replySize])
		testkit.Check(t, err)
		r, sum, err := decodeReply(p)
		testkit.Check(t, err)
		if r.cookie == 0 { // a sign of life from a reader that was slow
			continue
		}
		if _, err = io.ReadFull(conn, p[replySize:]); err != nil || r.payload != smallSize || sum != checksum(p[replySize:]) {
			t.Fatalf("an answer of %d bytes: %v", r.payload, err)
		}
		left--
	}
}

// A disk failure is reported even to an idle primary, but only if it has a replica on that disk.
func TestDiskChanged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := server(t, newReplica())
		c := pipe(t, s)
		defer c.Close()
		s.DiskChanged(block.DiskID{UUID: id(99)})
		synctest.Wait()
		testkit.Check(t, c.Err())
		s.DiskChanged(hello.Disk)
		synctest.Wait()
		if !errors.Is(c.Err(), block.ErrUnavailable) {
			t.Errorf("the link to the disk: %v", c.Err())
		}
	})
}

// held is a connection that stops forwarding to its owner when told so, like a peer behind a broken
// switch.
type held struct {
	net.Conn
	silent atomic.Bool
	reads  atomic.Int64 // that brought something
	closed chan struct{}
}

func (h *held) Read(p []byte) (int, error) {
	n, err := h.Conn.Read(p)
	h.reads.Add(1)
	if h.silent.Load() {
		<-h.closed
		return 0, net.ErrClosed
	}
	return n, err
}

func (h *held) Close() error {
	select {
	case <-h.closed:
	default:
		close(h.closed)
	}
	return h.Conn.Close()
}

func TestSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplica()
		s := server(t, m)
		a, b := net.Pipe()
		s.accept(b)
		h := &held{Conn: a, closed: make(chan struct{})}
		c, err := new(Dialer).Connect(context.Background(), h, hello)
		testkit.Check(t, err)
		defer c.Close()

		// While nothing is outstanding nothing is sent, and silence means nothing.
		testkit.Check(t, c.Sync(t.Context(), 1))
		time.Sleep(time.Second)
		before := h.reads.Load()
		time.Sleep(time.Hour)
		if n := h.reads.Load() - before; n != 0 {
			t.Errorf("%d answers on an idle connection", n)
		}
		testkit.Check(t, c.Err())
		if c.ops != nil || c.in.buf != nil || c.out.chunk != nil {
			t.Error("an idle connection holds memory")
		}

		// With a reply outstanding, silence means failure.
		h.silent.Store(true)
		start := time.Now()
		if err := c.Sync(t.Context(), 1); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("a sync at a silent server: %v", err)
		}
		if d := time.Since(start); d < 1500*time.Millisecond || d > 1750*time.Millisecond {
			t.Errorf("given up after %v", d)
		}
	})
}

// A hung disk is not mistaken for a dead server: keepalives continue even if the reader is blocked.
func TestSlowIsNotDead(t *testing.T) {
	for _, kind := range []struct{ cached, posts bool }{{}, {cached: true}, {posts: true}} {
		synctest.Test(t, func(t *testing.T) {
			m := newReplica()
			m.cached, m.posts, m.gate = kind.cached, kind.posts, make(chan struct{})
			s := server(t, m)
			c := pipe(t, s)
			defer c.Close()
			done := newPosted()
			const n = maxRequests + 100
			for range n {
				c.start(&block.IO{Op: block.OpWrite, Generation: 1, Length: 4096, Data: make([]byte, 4096)}, done)
			}
			time.Sleep(10 * time.Minute)
			testkit.Check(t, c.Err())
			if done.told != 0 {
				t.Fatalf("%d are done", done.told)
			}
			close(m.gate)
			synctest.Wait()
			if done.told != n || done.err != nil {
				t.Errorf("%d of %d are done, %v", done.told, n, done.err)
			}
		})
	}
}

// Allocation status is advisory. If the disk hangs, the caller continues without it on the same
// link.
func TestStatusDoesNotWaitForAHungDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplica()
		m.gate = make(chan struct{})
		c := pipe(t, server(t, m))
		defer c.Close()
		defer close(m.gate)
		told := make(chan error, 1)
		go func() {
			_, err := c.Status(nil, 0, 4096, 1)
			told <- err
		}()
		time.Sleep(statusTime)
		synctest.Wait()
		select {
		case err := <-told:
			if !errors.Is(err, block.ErrUnavailable) {
				t.Errorf("%v", err)
			}
		default:
			t.Error("it waits")
		}
		testkit.Check(t, c.Err())
	})
}

// slowly is a connection that takes its time to read: a busy network.
type slowly struct{ net.Conn }

func (s slowly) Read(p []byte) (int, error) {
	n, err := s.Conn.Read(p[:min(len(p), 64<<10)])
	time.Sleep(time.Duration(n) * time.Second / (4 << 20))
	return n, err
}

// The server sends keepalives while a payload takes longer than the silence timeout.
func TestALongPayloadIsNoSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplica()
		a, b := net.Pipe()
		server(t, m).accept(slowly{b})
		c, err := new(Dialer).Connect(context.Background(), a, hello)
		testkit.Check(t, err)
		defer c.Close()
		start := time.Now()
		testkit.Check(t, c.Write(&block.IO{Op: block.OpWrite, Generation: 1, Length: 16 << 20, Data: make([]byte, 16<<20)}))
		if d := time.Since(start); d < 4*time.Second {
			t.Errorf("it took only %v", d)
		}
	})
}

// An answer that comes while the payload is still being sent is passed on when the payload is not
// needed any more.
func TestDataIsNotNeededAfterComplete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b := net.Pipe()
		go func() {
			_, _ = receive(b)
			_ = answer(b, nil)
		}()
		c, err := new(Dialer).Connect(context.Background(), a, hello)
		testkit.Check(t, err)
		done := newPosted()
		c.start(&block.IO{Op: block.OpWrite, Generation: 1, Length: 1 << 20, Data: make([]byte, 1<<20)}, done)
		p := make([]byte, requestSize)
		_, err = b.Read(p)
		testkit.Check(t, err)
		r, _, err := decodeRequest(p)
		testkit.Check(t, err)
		q := make([]byte, replySize)
		(&reply{cookie: r.cookie}).put(q, nil)
		_, err = b.Write(q)
		testkit.Check(t, err)
		synctest.Wait()
		if done.told != 0 {
			t.Error("completed while the payload is being sent")
		}
		for n := 0; n < 1<<20; {
			m, err := b.Read(make([]byte, 1<<20))
			testkit.Check(t, err)
			n += m
		}
		synctest.Wait()
		if done.told != 1 || done.err != nil || done.unsettled != 0 {
			t.Errorf("completed %d times, %v", done.told, done.err)
		}
		c.Close()
		_ = b.Close()
	})
}
