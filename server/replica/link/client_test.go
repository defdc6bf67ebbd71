package link

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// Every call arrives as it was made, and its answer comes back as it was given.
func TestCalls(t *testing.T) {
	m := newReplica()
	c := dial(t, m)
	ctx := t.Context()
	if m.hello.Name != hello.Name || m.hello.Size != hello.Size || m.hello.Version != 7 || m.hello.Policy["replicas"] != "3" || c.Disk() != hello.Disk {
		t.Errorf("hello arrived as %+v", m.hello)
	}
	s, err := c.Seal(ctx, block.Seal{Generation: 5, Admitted: 3, Size: 1 << 30, Allocated: []block.GroupIndex{0, 7}, Moved: 4, Renew: true, Heir: true, Stamp: 6})
	testkit.Check(t, err)
	if s.Generation != 1 || !s.Unflushed || !slices.Equal(s.Lost, []block.ExtentIndex{3, 1 << 20}) || !slices.Equal(s.Unsettled, []block.GroupIndex{4, 1 << 16}) ||
		s.Incarnation != (block.Incarnation{Boot: id(4), Process: id(5), Instance: id(6)}) {
		t.Errorf("sealed: %+v", s)
	}
	testkit.Check(t, c.GrantLease(ctx, 5))
	c.EndLease(4)
	testkit.Check(t, c.Allocate(ctx, 5, []block.GroupIndex{2}))
	testkit.Check(t, c.Arrive(ctx, 5, []block.GroupIndex{8, 9}))
	testkit.Check(t, c.Settle(ctx, 5, []block.GroupIndex{8}, []block.GroupIndex{9, 10}))
	clone := block.Clone{Volume: block.VolumeID{UUID: id(7)}, Name: "copy", Size: block.MaxVolumeSize, Generation: 3, ExtentGroups: []block.GroupIndex{0, 7}}
	clone.Baselines = []block.VolumeID{{UUID: id(6)}, clone.Volume}
	testkit.Check(t, c.StartClone(ctx, 5, clone))
	testkit.Check(t, c.FinishClone(ctx, 5, clone.Volume))
	c.AbortClone(5, clone.Volume)
	testkit.Check(t, c.Grow(ctx, 5, 2<<30))
	testkit.Check(t, c.Sync(ctx, 5))
	testkit.Check(t, c.ClearDirtyBits(ctx, 5, 99, true))
	testkit.Check(t, c.ExpireDirtyBits(ctx, 5, 100))
	testkit.Check(t, c.Write(&block.IO{Generation: 5, Sequence: 8, Op: block.OpTrim, Offset: 4096, Length: 1 << 20}))
	testkit.Check(t, c.Write(&block.IO{Generation: 5, Sequence: 9, Op: block.OpZero, Offset: 0, Length: 512, NoHole: true}))
	want := []string{
		"seal {Generation:5 Admitted:3 Heir:true Size:1073741824 Allocated:[0 7] Moved:4 Renew:true Checksums:false Layouts:false Stamp:6}", "promise 5", "end promise 4",
		"birth 5 [2]", "arrive 5 [8 9]", "settle 5 [8] [9 10]",
		fmt.Sprintf("cut 5 %+v", clone), fmt.Sprintf("finish cut 5 %v", clone.Volume), fmt.Sprintf("end cut 5 %v", clone.Volume), "grow 5 2147483648", "sync 5", "clear 5 99 true", "expire 5 100",
		"trim 4096 1048576 nohole=false seq=8", "zero 0 512 nohole=true seq=9",
	}
	if !slices.Equal(m.calls, want) {
		t.Errorf("the copy saw %q", m.calls)
	}
	dirty, err := c.DirtyExtents(ctx, 5)
	testkit.Check(t, err)
	if !slices.Equal(dirty, []block.DirtyExtent{{Extent: 1, Regions: 1 << 63}, {Extent: 9, Regions: 5}}) {
		t.Errorf("marks: %v", dirty)
	}
	got, sums := make([]uint64, 3), make([]uint64, 3)
	testkit.Check(t, c.Digest(ctx, 5, 42, 4096, 2*block.DigestBlock+1, got))
	testkit.Check(t, m.Digest(ctx, 5, 42, 4096, 2*block.DigestBlock+1, sums))
	if !slices.Equal(got, sums) {
		t.Errorf("digest: %x, not %x", got, sums)
	}
	list, err := c.Status([]block.Status{{Length: 1}}, 4096, 8192, 100)
	testkit.Check(t, err)
	if !slices.Equal(list, []block.Status{{Length: 1}, {Length: 4096, Zero: true}, {Length: 8192, Hole: true, Zero: true}, {Length: 100}}) {
		t.Errorf("status: %v", list)
	}
	if _, err := c.Seal(ctx, block.Seal{Generation: 6, Admitted: 5, Size: 1 << 30}); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("a second seal: %v", err)
	}
	if err := c.Read(4, make([]byte, 512), 0); !errors.Is(err, block.ErrStale) || !strings.Contains(err.Error(), "generation 4 at 5") {
		t.Errorf("an old generation: %v", err)
	}
}

// noise returns random bytes, which callers must not change.
var noise = sync.OnceValue(func() []byte {
	p := make([]byte, 4<<20)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(p)
	return p
})

// writeAndVerify reads back concurrent writes of many sizes.
func writeAndVerify(t *testing.T, c *Client) {
	noise := noise()
	var wg sync.WaitGroup
	for i := range 8 {
		wg.Go(func() {
			rnd := rand.New(rand.NewPCG(uint64(i), 1))
			part := hello.Size / 8
			for range 25 {
				n := int64(1) << rnd.IntN(22)
				off := int64(i)*part + rnd.Int64N(part-n)
				p := noise[rnd.Int64N(int64(len(noise))-n):][:n]
				if err := c.Write(&block.IO{Op: block.OpWrite, Generation: 1, Offset: off, Length: n, Data: p}); err != nil {
					t.Error(err)
				}
				q := make([]byte, n)
				if err := c.Read(1, q, off); err != nil || !bytes.Equal(p, q) {
					t.Errorf("%d bytes at %d: read something else, %v", n, off, err)
				}
			}
		})
	}
	wg.Wait()
}

// Writes of any size, inline or not, are read back correctly.
func TestContent(t *testing.T) {
	for _, kind := range []struct{ slow, cached, posts bool }{{}, {slow: true}, {slow: true, cached: true}, {slow: true, posts: true}} {
		t.Run(fmt.Sprintf("%+v", kind), func(t *testing.T) {
			m := newReplica()
			m.slow, m.cached, m.posts = kind.slow, kind.cached, kind.posts
			writeAndVerify(t, dial(t, m))
			m.mu.Lock()
			defer m.mu.Unlock()
			if m.credits != 0 {
				t.Errorf("%d credits are left", m.credits)
			}
		})
	}
}

func TestTheLargestPayload(t *testing.T) {
	m := newReplica()
	c := dial(t, m)
	p := bytes.Repeat([]byte("gabion"), block.MaxPayload/6+1)[:block.MaxPayload]
	done := newPosted()
	for i := range 5 { // more than the window takes
		c.start(&block.IO{Op: block.OpWrite, Generation: 1, Offset: int64(i%2) * block.MaxPayload, Length: block.MaxPayload, Data: p}, done)
	}
	for n := 0; n < 5; {
		testkit.Check(t, <-done.wake)
		done.mu.Lock()
		n = done.told
		done.mu.Unlock()
	}
	q := make([]byte, block.MaxPayload)
	testkit.Check(t, c.Read(1, q, block.MaxPayload))
	if !bytes.Equal(p, q) {
		t.Error("read something else")
	}
}

func TestErrors(t *testing.T) {
	m := newReplica()
	c := dial(t, m)
	w := &block.IO{Op: block.OpWrite, Generation: 1, Length: 4096, Data: make([]byte, 4096)}
	m.full = true
	if err := c.Write(w); !errors.Is(err, block.ErrNoSpace) {
		t.Errorf("a full disk: %v", err)
	}
	large := &block.IO{Op: block.OpWrite, Generation: 1, Length: 1 << 20, Data: make([]byte, 1<<20)}
	if err := c.Write(large); !errors.Is(err, block.ErrNoSpace) {
		t.Errorf("a full disk and a large write: %v", err)
	}
	m.full = false
	m.err = fmt.Errorf("%w: %s", block.ErrIO, strings.Repeat("ü", maxText))
	if err := c.Write(w); !errors.Is(err, block.ErrIO) || len(err.Error()) < maxText/2 {
		t.Errorf("a broken disk: %v", err)
	}
	for _, bad := range []*block.IO{
		{Op: block.OpWrite, Generation: 1, Length: 4096, Data: make([]byte, 512)},
		{Op: block.OpWrite, Generation: 1, Offset: -1, Length: 512, Data: make([]byte, 512)},
		{Op: block.OpRead, Generation: 1, Length: 4096, Data: make([]byte, 512)},
		{Op: block.OpWrite, Generation: 1, Length: block.MaxPayload + 1, Data: make([]byte, block.MaxPayload+1)},
		{Op: block.OpFlush, Generation: 1},
	} {
		if err := c.Write(bad); !errors.Is(err, block.ErrInvalid) {
			t.Errorf("%v of %d bytes with %d: %v", bad.Op, bad.Length, len(bad.Data), err)
		}
	}
	testkit.Check(t, c.Err())
}

// A call ends with its context, and its late reply is dropped. Cancelling a seal or a call that
// removes data also closes the connection.
func TestCallsEndWithTheirContext(t *testing.T) {
	m := newReplica()
	m.gate = make(chan struct{})
	c, other := dial(t, m), dial(t, m)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := other.Arrive(ctx, 1, []block.GroupIndex{1}); !errors.Is(err, context.Canceled) || !errors.Is(other.Err(), block.ErrUnavailable) {
		t.Errorf("an arrival that was given up: %v; after it the connection is %v", err, other.Err())
	}
	third := dial(t, m)
	if err := third.StartClone(ctx, 1, block.Clone{Size: 4096}); !errors.Is(err, context.Canceled) || !errors.Is(third.Err(), block.ErrUnavailable) {
		t.Errorf("a cut that was given up: %v; after it the connection is %v", err, third.Err())
	}
	if err := c.Sync(ctx, 1); !errors.Is(err, block.ErrUnavailable) || !errors.Is(err, context.Canceled) {
		t.Errorf("a sync that was given up: %v", err)
	}
	testkit.Check(t, c.Grow(t.Context(), 1, 4096))
	if _, err := c.Seal(ctx, block.Seal{Generation: 2, Size: 4096}); !errors.Is(err, context.Canceled) {
		t.Errorf("a seal that was given up: %v", err)
	}
	if err := c.Err(); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("after it the connection is %v", err)
	}
	close(m.gate)
}

// A fault at "link.request" fails a request before it reaches the replica.
func TestFaults(t *testing.T) {
	m := newReplica()
	s := server(t, m)
	s.cfg.Fault = new(fault.Set)
	testkit.Check(t, s.cfg.Fault.Arm(fault.Rule{Point: "link.request", Match: hello.Volume.String(), Error: "nospace", Count: 1}))
	c, err := new(Dialer).Dial(t.Context(), listen(t, s), hello)
	testkit.Check(t, err)
	defer c.Close()
	w := &block.IO{Op: block.OpWrite, Generation: 1, Length: 512, Data: make([]byte, 512)}
	if err := c.Write(w); !errors.Is(err, block.ErrNoSpace) {
		t.Errorf("with a fault: %v", err)
	}
	testkit.Check(t, c.Write(w))
	testkit.Check(t, s.Shutdown(t.Context()))
	if m.credits != 0 {
		t.Errorf("%d credits are left", m.credits)
	}
}

func TestRefusedHellos(t *testing.T) {
	m := newReplica()
	s := server(t, m)
	addr := listen(t, s)
	for name, c := range map[string]struct {
		change func(*Hello)
		want   error
	}{
		"foreign cluster": {func(h *Hello) { h.Cluster.UUID = id(9) }, block.ErrPrecondition},
		"no volume":       {func(h *Hello) { h.Volume = block.VolumeID{} }, block.ErrInvalid},
		"no size":         {func(h *Hello) { h.Size = 0 }, block.ErrInvalid},
		"long name":       {func(h *Hello) { h.Name = strings.Repeat("x", maxHello) }, block.ErrTooLarge},
	} {
		h := hello
		c.change(&h)
		if _, err := new(Dialer).Dial(t.Context(), addr, h); !errors.Is(err, c.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
	s.cfg.Open = func(context.Context, Hello) (replicaio.Local, error) {
		return nil, fmt.Errorf("%w: the disk is away", block.ErrUnavailable)
	}
	if _, err := new(Dialer).Dial(t.Context(), addr, hello); !errors.Is(err, block.ErrUnavailable) || !strings.Contains(err.Error(), "the disk is away") {
		t.Errorf("a disk that is away: %v", err)
	}
	if s.Stats().Accepted != 0 {
		t.Error("the server accepted a refused client")
	}
}

func TestSealOfTheLargestVolumeAfterAMove(t *testing.T) {
	c := dial(t, newReplica())
	_, err := c.Seal(t.Context(), block.Seal{Generation: 5, Size: block.MaxVolumeSize, Moved: 4})
	testkit.Check(t, err)
}
