package budget

import (
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

const (
	mib     = 1 << 20
	largest = 32 * mib
)

// client is a connection that ends with its test, or when it is evicted.
type client struct {
	*Conn
	end     func()
	evicted atomic.Bool
}

func join(t testing.TB, b *Budget, o Options) *client {
	done := make(chan struct{})
	c := &client{end: sync.OnceFunc(func() { close(done) })}
	o.Done, o.Evict = done, func() { c.evicted.Store(true) }
	c.Conn = b.Join(o)
	t.Cleanup(c.end)
	return c
}

func volume(t testing.TB, b *Budget, name string) *client { return join(t, b, Options{Volume: name}) }

// hoard takes requests of n bytes until one would have to wait.
func hoard(s *Share, n int64) (all []Grant) {
	for g, ok := s.Try(n); ok; g, ok = s.Try(n) {
		all = append(all, g)
	}
	return all
}

func release(all []Grant) {
	for i := range all {
		all[i].Release()
	}
}

// passes reports whether a request gets its memory at once, and returns the memory.
func passes(s *Share, n int64) bool {
	g, ok := s.Try(n)
	g.Release()
	return ok
}

// ask starts a request in a bubble, and lets it run until it has its memory or waits.
func ask(s *Share, n int64) <-chan Grant {
	got := make(chan Grant, 1)
	go func() {
		if g, ok := s.Take(n); ok {
			got <- g
		}
	}()
	synctest.Wait()
	return got
}

func granted(got <-chan Grant) bool {
	synctest.Wait()
	return len(got) > 0
}

func inUse(b *Budget) int64 {
	u := b.Usage(Direct, Relayed, Link)
	return u.Payloads + u.Replies
}

// crowd lets new volumes hoard payloads until their group is full.
func crowd(t *testing.T, b *Budget, o Options) (volumes int) {
	for ; ; volumes++ {
		o.Volume = fmt.Sprint("crowd", volumes)
		if len(hoard(&join(t, b, o).Payloads, mib)) == 0 {
			return volumes
		}
	}
}

func TestBoundHoldsForManyVolumesAndConnections(t *testing.T) {
	const volumes = 300
	for _, sizes := range [][]int64{{largest, 4 * mib, mib, 4096}, {4096, mib, 4 * mib, largest}} {
		b := New(Default)
		var all []*client
		for i := range 4096 {
			o := Options{Source: Source(i / volumes % 3), Volume: fmt.Sprint(i % volumes)}
			if o.Source == Link {
				o.Disk = fmt.Sprint(i % 4)
			}
			all = append(all, join(t, b, o))
		}
		for _, n := range sizes {
			for _, c := range all {
				hoard(&c.Payloads, n)
				hoard(&c.Replies, n)
			}
		}
		if used, bound := inUse(b), int64(Default+6*volumes*guarantee); used > bound || used < b.shared {
			t.Errorf("sizes %v: %d MiB in use, with a bound of %d", sizes, used/mib, bound/mib)
		}
	}
}

func TestConnectionsGainNothing(t *testing.T) {
	b := New(Default)
	hoard(&volume(t, b, "v").Payloads, mib)
	alone := inUse(b)
	for range 100 {
		hoard(&volume(t, b, "v").Payloads, mib)
	}
	if alone != 144*mib || inUse(b) != alone {
		t.Errorf("one connection holds %d MiB, and 101 hold %d", alone/mib, inUse(b)/mib)
	}
}

// The figures of DESIGN.md.
func TestParkedVolumesLeaveRoom(t *testing.T) {
	for _, c := range []struct {
		size, request int64
		volumes       int
	}{{Default, mib, 144}, {Default, 4 * mib, 36}, {Default, largest, 100}, {Minimum, mib, 24}} {
		b := New(c.size)
		other := volume(t, b, "other")
		for i := range c.volumes {
			hoard(&volume(t, b, fmt.Sprint(i)).Payloads, c.request)
			if !passes(&other.Payloads, mib) {
				t.Fatalf("%+v: volume %d has taken the last MiB", c, i)
			}
		}
		crowd(t, b, Options{})
		if !passes(&other.Payloads, 32<<10) || !passes(&other.Replies, mib) {
			t.Errorf("%+v: a full group stops small writes, or reads", c)
		}
	}
}

func TestHungDiskLeavesRoom(t *testing.T) {
	b := New(Default)
	crowd(t, b, Options{Source: Link, Disk: "hung"})
	if inUse(b) != 176*mib {
		t.Errorf("the disk holds %d MiB", inUse(b)/mib)
	}
	for i := range 300 {
		hoard(&join(t, b, Options{Source: Link, Disk: "hung", Volume: fmt.Sprint(i)}).Replies, mib)
	}
	if inUse(b) != 192*mib {
		t.Errorf("with its reads, the disk holds %d MiB", inUse(b)/mib)
	}
	for i := range 2 { // more than the lane takes
		if _, ok := join(t, b, Options{Source: Link, Disk: "good", Volume: fmt.Sprint(i)}).Payloads.Try(largest); !ok {
			t.Errorf("request %d of another disk waits", i)
		}
	}
}

func TestVolumeHoldsWhatItDrainsInASecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(Default)
		hoard(&volume(t, b, "parked").Payloads, mib)
		s := &volume(t, b, "v").Payloads
		depth := func() int {
			all := hoard(s, mib)
			defer release(all)
			return len(all)
		}
		for _, want := range []int{1, 1, 2, 4, 8, 16, 16} {
			if got := depth(); got != want {
				t.Errorf("%d requests, want %d", got, want)
			}
		}
		time.Sleep(2 * time.Second)
		if got := depth(); got != 1 {
			t.Errorf("%d requests after a pause", got)
		}

		dropped := volume(t, b, "resends")
		for range 4 {
			all := hoard(&dropped.Payloads, mib)
			dropped.end()
			if release(all); len(all) != 1 {
				t.Errorf("dropped requests earned a queue of %d", len(all))
			}
			dropped = volume(t, b, "resends")
		}
	})
}

// Each class passes the largest request whatever the others hold, and its volumes take turns.
func TestLargestRequestGetsThrough(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(Minimum)
		crowd(t, b, Options{})
		for _, source := range []Source{Relayed, Link} {
			first, second := join(t, b, Options{Source: source, Volume: "a"}), join(t, b, Options{Source: source, Volume: "b"})
			for d, s := range first.shares() {
				running := <-ask(s, largest)
				other, again := ask(second.shares()[d], largest), ask(s, largest)
				if granted(other) || granted(again) {
					t.Fatal("two requests share a lane")
				}
				if running.Release(); !granted(other) || granted(again) {
					t.Fatal("the volumes do not take turns")
				}
			}
		}
	})
}

func TestSmallRequestsDoNotStarveALargeOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(Minimum)
		busy, patient := volume(t, b, "v"), volume(t, b, "v")
		all := hoard(&busy.Payloads, mib)
		large := ask(&patient.Payloads, largest)
		for i := 0; !granted(large); i++ {
			if passes(&busy.Payloads, mib) || !passes(&busy.Payloads, 4096) {
				t.Fatal("only the guarantee may overtake")
			}
			all[i].Release()
		}
	})
}

func TestConnectionAtItsLimitDelaysNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(Default)
		full := join(t, b, Options{Volume: "v", Limit: largest})
		all := hoard(&full.Replies, mib)
		next := ask(&full.Replies, mib)
		if len(all) != 32 || granted(next) || !passes(&volume(t, b, "v").Replies, mib) {
			t.Errorf("%d requests fit, and the next one passes or delays another connection", len(all))
		}
		if all[0].Release(); !granted(next) {
			t.Error("it waits although there is room")
		}
	})
}

func TestEndedConnectionLeavesTheQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(Minimum)
		holder, first, second := volume(t, b, "v"), volume(t, b, "v"), volume(t, b, "v")
		holder.Payloads.Try(largest)
		large, small := ask(&first.Payloads, largest), ask(&second.Payloads, mib)
		if granted(small) {
			t.Fatal("it overtook")
		}
		if first.end(); !granted(small) || granted(large) || passes(&first.Payloads, 4096) {
			t.Error("an ended connection gets memory, or blocks others")
		}
	})
}

func TestRetiredConnectionDelaysNoLaterOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(Default)
		hung := volume(t, b, "v")
		all := hoard(&hung.Payloads, mib)
		next := volume(t, b, "v")
		got := ask(&next.Payloads, mib)
		hung.end()
		if hung.Retire(); !granted(got) || passes(&next.Payloads, mib) || inUse(b) != 145*mib {
			t.Fatalf("%d MiB are in use, want one request more than plenty", inUse(b)/mib)
		}
		for range 300 { // each reaches the hung disk
			c := volume(t, b, "v")
			next.end()
			next.Retire()
			all, next = append(all, hoard(&c.Payloads, mib)...), c
		}
		if inUse(b) != 209*mib {
			t.Errorf("reconnecting has taken %d MiB", inUse(b)/mib)
		}
		if release(all); next.Payloads.account.retired != mib {
			t.Errorf("%d bytes count as retired", next.Payloads.account.retired)
		}
	})
}

func TestHurriedConnectionsLeaveRoom(t *testing.T) {
	b := New(Default)
	for range 100 {
		hoard(&join(t, b, Options{Volume: "v", Hurried: true}).Payloads, mib)
	}
	if inUse(b) != 224*mib {
		t.Errorf("they hold %d MiB", inUse(b)/mib)
	}
}

func TestCancelledGrantEarnsNoQueue(t *testing.T) {
	b := New(Default)
	hoard(&volume(t, b, "parked").Payloads, mib)
	s := &volume(t, b, "v").Replies
	for range 8 {
		g, _ := s.Try(mib)
		g.Cancel()
	}
	if n := len(hoard(s, mib)); n != 1 {
		t.Errorf("%d requests", n)
	}
}

func TestStalledPeerIsEvictedOnlyForTheStarved(t *testing.T) {
	const timeout = (stallChecks + 1) * checkTime
	synctest.Test(t, func(t *testing.T) {
		b := New(Minimum)
		stalled, mute, slow, parked, empty := volume(t, b, "a"), volume(t, b, "b"), volume(t, b, "c"), volume(t, b, "d"), volume(t, b, "e")
		hoard(&stalled.Replies, mib)
		for _, c := range []*client{mute, slow, parked} {
			hoard(&c.Payloads, mib)
		}
		stalled.Sending.Begin()
		mute.Receiving.Begin()
		empty.Sending.Begin()
		expect := func(when string, wantStalled, wantMute bool) {
			for range timeout / time.Second * 2 {
				slow.Receiving.Begin()
				time.Sleep(time.Second)
			}
			if stalled.evicted.Load() != wantStalled || mute.evicted.Load() != wantMute || slow.evicted.Load() || parked.evicted.Load() || empty.evicted.Load() {
				t.Errorf("%s: evicted are deaf %v, mute %v, or an innocent one", when, stalled.evicted.Load(), mute.evicted.Load())
			}
		}
		ask(&stalled.Replies, mib)
		expect("it waits for itself", false, false)
		ask(&volume(t, b, "a").Replies, mib)
		expect("another connection of its volume waits", true, false)
		crowd(t, b, Options{})
		ask(&volume(t, b, "f").Payloads, mib)
		expect("another volume waits", true, true)
	})
}

// A relay reads no reply while it waits for a buffer.
func TestRelayThatTakesNoRepliesIsNotEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, o := New(Minimum), Options{Source: Relayed, Volume: "v"}
		relay := join(t, b, o)
		hoard(&relay.Replies, mib)
		relay.Sending.Begin()
		ask(&join(t, b, o).Replies, largest)
		if time.Sleep(2 * stallChecks * checkTime); relay.evicted.Load() {
			t.Error("it is evicted")
		}
	})
}

// A socket wakes its writer only when much of its buffer is free.
func TestPeerThatReadsSlowlyIsNotStalled(t *testing.T) {
	ln := testkit.Must(net.Listen("tcp", "127.0.0.1:0"))
	defer ln.Close()
	near := testkit.Must(net.Dial("tcp", ln.Addr().String()))
	defer near.Close()
	socket := testkit.Must(near.(*net.TCPConn).SyscallConn())
	var s Stall
	s.Begin()
	for s.check(socket) < 2 {
	}
	testkit.Must(near.Write([]byte{1}))
	testkit.Eventually(t, 20*time.Second, "the acknowledgement counts as progress", func() bool { return s.check(socket) == 0 })
}

func TestFlowing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := New(Minimum)
		c, other := join(t, b, Options{Source: Link, Disk: "slow"}), volume(t, b, "other")
		all := hoard(&c.Payloads, mib)
		ask(&c.Payloads, largest)
		if passes(&other.Payloads, mib); c.Flowing() {
			t.Error("another volume's progress counts")
		}
		if all[0].Release(); !c.Flowing() {
			t.Error("its own progress does not count")
		}
		if time.Sleep(flowTime + 1); c.Flowing() {
			t.Error("old progress counts")
		}
	})
}

func TestSmallRequestsAreCheap(t *testing.T) {
	b := New(Default)
	s := &volume(t, b, "v").Replies
	var depth [32]Grant
	round := func() {
		for i := range depth {
			depth[i].Release()
			depth[i], _ = s.Try(4096)
		}
	}
	round()
	b.mu.Lock() // a round that needs it never ends
	defer b.mu.Unlock()
	if n := testing.AllocsPerRun(100, round); n > 0 {
		t.Errorf("%v allocations", n)
	}
}

// Many connections take and release at random. None waits forever, and nothing is left.
func TestRandom(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	b := New(Minimum)
	var all sync.WaitGroup
	for i := range uint64(64) {
		rnd := rand.New(rand.NewPCG(seed, i))
		c := join(t, b, Options{Source: Source(rnd.IntN(3)), Volume: fmt.Sprint(rnd.IntN(6)), Limit: 2 * largest, Hurried: i%4 == 0})
		all.Go(func() {
			defer c.Leave()
			var running sync.WaitGroup
			defer running.Wait()
			defer c.Retire()
			for range 300 {
				g, _ := c.shares()[rnd.IntN(2)].Take(4096 << rnd.IntN(14))
				running.Go(g.Release)
			}
		})
	}
	all.Wait()
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.pool.lent != 0 || b.lanes != [sources][directions]bool{} || len(b.waiting)+len(b.accounts)+len(b.groups)+len(b.conns) != 0 {
		t.Errorf("%d bytes, lanes %v and %d accounts are left", b.pool.lent, b.lanes, len(b.accounts))
	}
}
