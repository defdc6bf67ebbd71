package link

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/round"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// bundle is a server with many replicas, and a dialer.
type bundle struct {
	Dialer
	t      *testing.T
	policy *tlstest.Policy
	addr   string
	budget *budget.Budget

	mu       sync.Mutex
	replicas map[block.VolumeID]*memReplica
}

func newBundle(t *testing.T) *bundle {
	b := &bundle{t: t, policy: tlstest.New(t, tlstest.Preparing), replicas: map[block.VolumeID]*memReplica{}}
	s := server(t, nil)
	s.cfg.Guard = socket.NewGuard(tlstest.New(t, tlstest.Preparing), s.cfg.Log)
	t.Cleanup(s.cfg.Guard.Close)
	s.cfg.Open = func(_ context.Context, h Hello) (replicaio.Local, error) {
		b.mu.Lock()
		defer b.mu.Unlock()
		return b.replicas[h.Volume].open(), nil
	}
	b.addr, b.TLS, b.budget = listen(t, s), b.policy, s.cfg.Budget
	return b
}

func smallReplica(posts bool) *memReplica {
	return &memReplica{data: make([]byte, 64<<10), sealed: 1, posts: posts}
}

// hungReplica returns a replica that executes nothing until release.
func hungReplica(t *testing.T, posts bool) (m *memReplica, release func()) {
	m = smallReplica(posts)
	m.gate = make(chan struct{})
	release = sync.OnceFunc(func() { close(m.gate) })
	t.Cleanup(release)
	return m, release
}

// dialDisk connects to a new volume's replica.
func (b *bundle) dialDisk(m *memReplica, disk block.DiskID) *Client {
	h := hello
	b.mu.Lock()
	h.Disk, h.Volume = disk, block.VolumeID{UUID: id(byte(1 + len(b.replicas)))}
	b.replicas[h.Volume] = m
	b.mu.Unlock()
	c, err := b.Dial(b.t.Context(), b.addr, h)
	testkit.Check(b.t, err)
	b.t.Cleanup(c.Close)
	return c
}

// link returns a link that has a channel.
func (b *bundle) link(m *memReplica) *Client {
	c := b.dialDisk(m, hello.Disk)
	b.trunkOf(c, 0)
	return c
}

// trunkOf waits until the link has a channel on a working trunk.
func (b *bundle) trunkOf(c *Client, loop int) *Client {
	var ch *channel
	testkit.Eventually(b.t, 20*time.Second, "a channel", func() bool {
		c.seekTrunk(loop)
		ch = c.channel.Load()
		return ch != nil && ch.trunk.client.Err() == nil
	})
	return ch.trunk.client
}

func filled(op block.Op, n int, value byte) *block.IO {
	return &block.IO{Op: op, Generation: 1, Length: int64(n), Data: bytes.Repeat([]byte{value}, n)}
}

// inRound posts a request in a round of its own.
func inRound(c *Client, io *block.IO) *posted {
	var in round.Round
	defer in.End()
	p := newPosted()
	c.startTransfer(&in, io, p, nil)
	return p
}

func exchange(t *testing.T, c *Client, value byte) {
	t.Helper()
	write, read := filled(block.OpWrite, 8192, value), filled(block.OpRead, 8192, ^value)
	if err := errors.Join(<-inRound(c, write).wake, <-inRound(c, read).wake); err != nil || !bytes.Equal(read.Data, write.Data) {
		t.Errorf("wrote %d and read %d: %v", value, read.Data[0], err)
	}
}

func outstanding(c *Client) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.pending
}

func TestRoundSendsOnOneConnection(t *testing.T) {
	for _, n := range []int{4, 40} {
		b := newBundle(t)
		replicas, links := make([]*memReplica, n), make([]*Client, n)
		for i := range n {
			replicas[i] = smallReplica(i%2 == 0)
			links[i] = b.link(replicas[i])
		}
		trunk := b.trunkOf(links[0], 0)
		testkit.Eventually(t, 20*time.Second, "an idle trunk", func() bool { return outstanding(trunk) == 0 })
		var in round.Round
		var results []*posted
		for i, c := range links {
			results = append(results, newPosted(), newPosted())
			c.startTransfer(&in, filled(block.OpWrite, 4096, byte(i+1)), results[2*i], results[2*i+1])
		}
		if got := outstanding(trunk); got != 2*n || b.Stats().Connections != n+1 {
			t.Errorf("%d requests on the trunk, and %d connections for %d links", got, b.Stats().Connections, n)
		}
		in.End()
		for i, m := range replicas {
			testkit.Check(t, errors.Join(<-results[2*i].wake, <-results[2*i+1].wake))
			if m.data[0] != byte(i+1) || !slices.Equal(m.calls, []string{"sync 1"}) || m.credits != 0 {
				t.Errorf("replica %d: content %d, calls %q, %d credits", i, m.data[0], m.calls, m.credits)
			}
			links[i].Close()
		}
		if left := b.Stats().Connections; left != 0 {
			t.Errorf("%d connections outlive the links", left)
		}
	}
}

func TestEachDiskAndLoopHasItsTrunk(t *testing.T) {
	b := newBundle(t)
	first := b.trunkOf(b.link(smallReplica(false)), 0)
	if first == b.trunkOf(b.dialDisk(smallReplica(false), hello.Disk), 1) || first == b.trunkOf(b.dialDisk(smallReplica(false), block.DiskID{UUID: id(9)}), 0) {
		t.Error("they share a trunk")
	}
}

func TestChainedSyncOnATrunkWaitsForItsWrite(t *testing.T) {
	b := newBundle(t)
	m, release := hungReplica(t, true)
	c, other, synced := b.link(m), b.link(smallReplica(true)), newPosted()
	var in round.Round
	c.startTransfer(&in, filled(block.OpWrite, 4096, 1), newPosted(), synced)
	in.End()
	exchange(t, other, 1)
	m.mu.Lock()
	if m.running > 1 {
		t.Error("the sync runs beside the write")
	}
	m.mu.Unlock()
	release()
	testkit.Check(t, <-synced.wake)
}

// Hung replicas take neither the workers nor the window that others need, even if they fill the trunk.
func TestHungReplicasStallNoOther(t *testing.T) {
	for _, n := range []int{4, 40} {
		b := newBundle(t)
		healthy := b.link(smallReplica(false))
		var hung []*Client
		for range n {
			m, _ := hungReplica(t, false)
			hung = append(hung, b.link(m))
		}
		for _, c := range hung {
			for range 2 * channelRequests {
				inRound(c, filled(block.OpWrite, 512, 1))
			}
		}
		exchange(t, healthy, 7)
		testkit.Eventually(t, 20*time.Second, "only the hung requests", func() bool {
			return outstanding(b.trunkOf(healthy, 0)) == min(n*channelRequests, maxRequests)
		})
	}
}

func TestSlowReservationStallsNoOtherOnATrunk(t *testing.T) {
	b := newBundle(t)
	m, release := hungReplica(t, true)
	m.reserveWaits = true
	other := b.link(smallReplica(true))
	p := inRound(b.link(m), filled(block.OpWrite, 4096, 5))
	exchange(t, other, 1)
	release()
	if err := <-p.wake; err != nil || m.data[0] != 5 || m.credits != 0 {
		t.Errorf("%v, content %d, %d credits", err, m.data[0], m.credits)
	}
}

// A posted request holds its volume's fence, so a new primary's seal waits for it. The request must
// therefore reach the disk even if a partition blocks the trunk's replies.
func TestBlockedTrunkDelaysNoSeal(t *testing.T) {
	postBehindBlockedReply(t, frame(request{op: opBind, cookie: 1, number: 1}, new(linkName{1})[:]), 1)
}

func TestBlockedLinkDelaysNoSeal(t *testing.T) {
	postBehindBlockedReply(t, frame(request{op: opPing, cookie: 1}, nil), 0)
}

func postBehindBlockedReply(t *testing.T, first []byte, channel uint16) {
	synctest.Test(t, func(t *testing.T) {
		m, release := hungReplica(t, true) // so that only the reader sends
		defer release()
		s, name := server(t, m), linkName{1}
		c := pipe(t, s)
		defer c.Close()
		testkit.Check(t, c.run(t.Context(), request{op: opName, payload: len(name)}, name[:]))
		trunk, accepted := net.Pipe()
		defer trunk.Close()
		s.accept(accepted)
		err := greet(trunk, hello)
		testkit.Check(t, err)

		// The server reads both requests at once. Nobody reads its reply to the first.
		_, err = trunk.Write(slices.Concat(
			first,
			frame(request{op: opWrite, cookie: 2, channel: channel, generation: 1, length: 1}, []byte{7})))
		testkit.Check(t, err)
		synctest.Wait()
		if m.running != 1 {
			t.Error("the posted write waits for the blocked reply")
		}
	})
}

func TestLargeRequestsKeepToTheirLink(t *testing.T) {
	b := newBundle(t)
	m, _ := hungReplica(t, false)
	c := b.link(m)
	inRound(c, filled(block.OpWrite, 2*smallSize, 1))
	inRound(c, filled(block.OpRead, 2*smallSize, 1))
	for range channelBytes/smallSize + 1 {
		inRound(c, filled(block.OpWrite, smallSize, 1))
	}
	testkit.Eventually(t, 20*time.Second, "three requests on the link", func() bool { return outstanding(c) == 3 })
}

func TestRefusalsOnATrunkConcernOneVolume(t *testing.T) {
	b := newBundle(t)
	fenced, full, healthy := smallReplica(true), smallReplica(true), b.link(smallReplica(true))
	fenced.sealed, full.full = 2, true
	for m, want := range map[*memReplica]error{fenced: block.ErrStale, full: block.ErrNoSpace} {
		if err := <-inRound(b.link(m), filled(block.OpWrite, 4096, 1)).wake; !errors.Is(err, want) || m.data[0] != 0 {
			t.Errorf("got %v and content %d, want %v", err, m.data[0], want)
		}
		exchange(t, healthy, 3)
	}
}

// A closed link gets its buffers back at once. Its late requests and replies reach neither them nor
// the next user of its channel.
func TestClosedLinkLeavesItsTrunk(t *testing.T) {
	b := newBundle(t)
	m, release := hungReplica(t, false)
	other, c := b.link(smallReplica(false)), b.link(m)
	trunk, number := b.trunkOf(c, 0), c.channel.Load().number
	read, write, written := filled(block.OpRead, 4096, 9), filled(block.OpWrite, 4096, 1), newPosted()
	sent := inRound(c, read)
	exchange(t, other, 1)
	var in round.Round
	c.startTransfer(&in, write, written, nil)
	c.Close()
	write.Data[0] = 2
	successor := smallReplica(false)
	if got := b.link(successor).channel.Load().number; got != number {
		t.Fatalf("channel %d was not reused: %d", number, got)
	}
	in.End()
	release()
	testkit.Eventually(t, 20*time.Second, "the late replies", func() bool { return outstanding(trunk) == 0 })
	for _, p := range []*posted{sent, written} {
		if p.told != 1 || !errors.Is(p.err, block.ErrUnavailable) {
			t.Errorf("completed %d times, with %v", p.told, p.err)
		}
	}
	if read.Data[0] != 9 || m.data[0] == 2 || successor.data[0] != 0 || trunk.Err() != nil {
		t.Errorf("read buffer %d, replicas %d and %d, trunk %v", read.Data[0], m.data[0], successor.data[0], trunk.Err())
	}
}

func TestBrokenTrunkEndsOnlyLinksWithRequests(t *testing.T) {
	b := newBundle(t)
	m, _ := hungReplica(t, false)
	idle, busy := b.link(smallReplica(false)), b.link(m)
	p := inRound(busy, filled(block.OpWrite, 4096, 1))
	_ = b.trunkOf(busy, 0).conn.Close()
	if err := <-p.wake; !errors.Is(err, block.ErrUnavailable) || busy.Err() == nil {
		t.Errorf("request: %v; link: %v", err, busy.Err())
	}
	exchange(t, idle, 1)
	b.trunkOf(idle, 0)
	exchange(t, idle, 2)
}

func TestTrunkBindsOnlyLinksOfItsDisk(t *testing.T) {
	b := newBundle(t)
	trunk, foreign := b.dialDisk(smallReplica(false), hello.Disk), b.dialDisk(smallReplica(false), block.DiskID{UUID: id(9)})
	names := []linkName{{1}, {2}}
	testkit.Check(t, foreign.run(t.Context(), request{op: opName, payload: len(names[0])}, names[0][:]))
	for _, name := range names {
		if err := trunk.run(t.Context(), request{op: opBind, number: 1, payload: len(name)}, name[:]); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("name %d: %v", name[0], err)
		}
	}
}

// Links come and go under load, while the trunk turns to TLS and replaces its keys.
func TestTrunkUnderChange(t *testing.T) {
	b := newBundle(t)
	b.keyLimit = 1 << 20
	var trunk *Client
	var load sync.WaitGroup
	ctx, stop := context.WithCancel(t.Context())
	defer load.Wait()
	defer stop()
	for i := range 4 {
		c := b.link(smallReplica(i%2 == 0))
		trunk = b.trunkOf(c, 0)
		load.Go(func() {
			for n := byte(0); ctx.Err() == nil && !t.Failed(); n++ {
				exchange(t, c, n)
			}
		})
	}
	b.policy.Set(tlstest.Optional)
	var last *socket.TLSConn
	for n := range 3 {
		for range 10 {
			c, io := b.link(smallReplica(true)), filled(block.OpRead, 8192, 1)
			p := inRound(c, io)
			c.Close()
			clear(io.Data) // for the race detector
			<-p.wake
		}
		testkit.Eventually(t, 30*time.Second, fmt.Sprint("session ", n), func() bool { return session(trunk) != last })
		last = session(trunk)
	}
	testkit.Check(t, trunk.Err())
}

func TestTrunkAllocatesNothing(t *testing.T) {
	if testkit.Race {
		t.Skip("the race detector empties pools")
	}
	c, io, p := newBundle(t).link(smallReplica(false)), filled(block.OpWrite, 4096, 1), newPosted()
	var in round.Round
	if n := testkit.SteadyAllocs(100, func() {
		c.startTransfer(&in, io, p, nil)
		in.End()
		<-p.wake
	}); n != 0 {
		t.Errorf("%v allocations per request", n)
	}
}

// A volume that has moved to another loop moves to that loop's trunk, and no request fails meanwhile.
func TestChannelFollowsItsLoop(t *testing.T) {
	b := newBundle(t)
	m, release := hungReplica(t, false)
	c := b.link(m)
	old := c.channel.Load()
	before, after, in := inRound(c, filled(block.OpWrite, 4096, 1)), newPosted(), round.Round{Loop: 1}
	c.startTransfer(&in, filled(block.OpWrite, 4096, 2), after, nil)
	in.End()
	if outstanding(old.trunk.client) != 1 || len(old.drained) > 0 {
		t.Error("the old channel does not have exactly its earlier request")
	}
	release()
	testkit.Check(t, errors.Join(<-before.wake, <-after.wake))
	testkit.Eventually(t, 20*time.Second, "a channel of the new loop", func() bool {
		c.seekTrunk(in.Loop)
		ch := c.channel.Load()
		return ch != nil && ch.trunk.key.loop == in.Loop
	})
	testkit.Check(t, c.Err())
}
