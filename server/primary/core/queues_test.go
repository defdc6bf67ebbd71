package core

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// modelled is a core on a disk that serves one request at a time, followed by a delay in which
// requests overlap. Its clients replace each answered request.
type modelled struct {
	*limited
	service, delay time.Duration
	freeAt         time.Duration
	ends           []time.Duration // of ops
}

func newModelled(t *testing.T, service, delay time.Duration) *modelled {
	return &modelled{limited: newLimited(t, block.Limits{}), service: service, delay: delay}
}

// serve answers n requests. It returns their rate, and the mean and longest queue at the disk.
func (m *modelled) serve(n int) (rate float64, mean, longest time.Duration) {
	began := m.now
	for left := n; left > 0; {
		for len(m.ends) < len(m.ops) {
			m.freeAt = max(m.freeAt, m.now) + m.service
			m.ends = append(m.ends, m.freeAt+m.delay)
		}
		queue := max(m.freeAt-m.now, 0)
		if tick := m.c.clock.tick + TickEvery; tick < m.ends[0] {
			m.now = m.c.clock.tick
			m.tick(1)
			continue
		}
		m.now, m.ends = m.ends[0], m.ends[1:]
		m.finish(1)
		r := m.done[len(m.done)-1]
		m.submit(m.sent[r].conn, r.Op, r.Length, 1)
		left, mean, longest = left-1, mean+queue/time.Duration(n), max(longest, queue)
	}
	return float64(n) / (m.now - began).Seconds(), mean, longest
}

func TestSharedWindowFollowsLatency(t *testing.T) {
	for name, disk := range map[string]struct{ service, delay time.Duration }{
		"serial disk": {8 * time.Millisecond, 0},
		"long pipe":   {time.Millisecond, 120 * time.Millisecond},
		"fast disk":   {300 * time.Microsecond, 700 * time.Microsecond},
	} {
		t.Run(name, func(t *testing.T) {
			m := newModelled(t, disk.service, disk.delay)
			m.submit(m.open(), block.OpRead, mib, 32)
			alone, _, _ := m.serve(320)
			m.c.SharesDisk(true)
			m.serve(320)
			beside, queue, _ := m.serve(3200)
			t.Logf("%.2f times the rate alone; a light client finds a queue of %v", beside/alone, queue)
			if beside < 0.8*alone || queue > (disk.service+disk.delay)*5/4 {
				t.Fail()
			}
		})
	}
}

func TestQueueOfASlowDiskIsBounded(t *testing.T) {
	const service = 32 * time.Millisecond // a quarter of a rotating disk
	for _, length := range []int64{4 * kib, mib} {
		for _, depth := range []int{40, 400} {
			t.Run(fmt.Sprint(depth, " of ", length), func(t *testing.T) {
				m := newModelled(t, service, 0)
				m.submit(m.openDevice(), block.OpRead, length, depth)
				m.serve(depth)
				if rate, _, longest := m.serve(200); longest > time.Second || rate < 0.99/service.Seconds() {
					t.Errorf("%.1f requests a second, and a queue of up to %v", rate, longest)
				}
			})
		}
	}
}

func TestBoundOnTheQueueEnds(t *testing.T) {
	const depth = 128
	m := newModelled(t, 32*time.Millisecond, 0)
	m.submit(m.open(), block.OpWrite, 4*kib, depth)
	if m.serve(depth); len(m.ops) > depth/4 {
		t.Fatalf("%d requests are running on the slow disk", len(m.ops))
	}
	m.service = time.Millisecond
	if m.serve(2 * depth); len(m.ops) < depth-1 {
		t.Errorf("%d requests are running on the fast disk", len(m.ops))
	}
}

func TestSlowRequestsHoldBackOnlyTheirKind(t *testing.T) {
	for slow, other := range map[block.Op]block.Op{block.OpWrite: block.OpRead, block.OpRead: block.OpWrite, block.OpTrim: block.OpWrite} {
		m := newModelled(t, 32*time.Millisecond, 0)
		cn := m.open()
		m.submit(cn, slow, 4*kib, 64)
		m.serve(64)
		before := len(m.ops)
		if m.submit(cn, other, 4*kib, 64); len(m.ops) != before+64 {
			t.Errorf("%v beside %v: %d of 64 started", other, slow, len(m.ops)-before)
		}
	}
}

func TestLargeRequestsHoldBackNoOtherKind(t *testing.T) {
	m := newModelled(t, 8*time.Millisecond, 0)
	cn := m.open()
	m.submit(cn, block.OpWrite, 128*kib, 64)
	m.serve(512)
	before := len(m.ops)
	m.submit(cn, block.OpWrite, 4*kib, 64)
	if m.submit(cn, block.OpRead, mib, 1); len(m.ops) != before+65 {
		t.Errorf("%d of 65 requests started", len(m.ops)-before)
	}
}

// The window of a lone volume grows while that costs little latency, and falls to its floor when a
// neighbour appears or the disk jams.
func TestWindowOfALoneVolume(t *testing.T) {
	for name, event := range map[string]func(*modelled){
		"a neighbour": func(m *modelled) { m.c.SharesDisk(true) },
		"a jam":       func(m *modelled) { m.service = time.Second },
	} {
		t.Run(name, func(t *testing.T) {
			m := newModelled(t, time.Millisecond, 0)
			m.submit(m.open(), block.OpRead, mib, 32)
			if m.serve(100); len(m.ops) != maxWindow/mib {
				t.Fatalf("%d requests are running on a fast disk", len(m.ops))
			}
			event(m)
			for range 2*maxWindow/mib + 1 {
				m.c.Congested(m.c.replicas[0])
				if m.serve(1); len(m.ops) == 1 {
					return
				}
			}
			t.Errorf("%d requests are still running", len(m.ops))
		})
	}
}

// The sync is where a buffered write occupies the disk.
func TestWindowCoversTheSync(t *testing.T) {
	m := newLimited(t, block.Limits{})
	cn := m.open()
	m.c.info.WriteThrough = true
	m.hold = func(a Action) bool { _, ok := a.(SyncReplica); return ok }
	m.submit(cn, block.OpWrite, minWindow, 2)
	if m.finish(1); len(m.ops) != 0 {
		t.Fatal("a write started during the sync")
	}
	if m.release(); len(m.ops) != 1 {
		t.Fatal("no write started after the sync")
	}
}

func TestStuckReplicaHoldsBackOnlyItsOwnRequests(t *testing.T) {
	m := byHand(t, Move{}, []ExtentGroup{{0, []block.DiskID{numbered(1)}}, {1, []block.DiskID{numbered(2)}}}, 1, 2)
	m.pump()
	cn, data, other := m.open(), make([]byte, minWindow), m.c.geometry.GroupSize()
	for _, off := range []int64{0, minWindow, other, other + minWindow} {
		m.c.Submit(cn, &block.Request{Op: block.OpWrite, Offset: off, Length: minWindow, Data: data})
	}
	m.pump()
	for range 2 * stuckTicks {
		m.c.Congested(m.ops[0].IOs[0].Replica)
		m.tick(1)
	}
	if len(m.ops) != 1 {
		t.Fatalf("%d requests run while the replica makes progress", len(m.ops))
	}
	if m.tick(stuckTicks); len(m.ops) != 3 || m.ops[1].Req.Offset != other {
		t.Errorf("%d requests run while it stands still, want its first and those of the other replica", len(m.ops))
	}
}
