package core

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/server/block"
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
				if at, held := m.c.HeldUntil(); held && at <= m.now {
					t.Error("the driver's timer would spin")
				}
			})
		}
	}
}

func TestBoundOnTheQueueEnds(t *testing.T) {
	const depth = 128
	for name, event := range map[string]func(*modelled){
		"the disk becomes fast": func(m *modelled) { m.service = time.Millisecond; m.serve(2 * depth) },
		"the disk hangs":        func(m *modelled) { m.tick(excusedTicks + 1) },
	} {
		t.Run(name, func(t *testing.T) {
			m := newModelled(t, 32*time.Millisecond, 0)
			m.submit(m.open(), block.OpWrite, 4*kib, depth)
			if m.serve(depth); len(m.ops) > depth/4 {
				t.Fatalf("%d requests are running on the slow disk", len(m.ops))
			}
			if event(m); len(m.ops) < depth-1 {
				t.Errorf("%d requests are running", len(m.ops))
			}
		})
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

func TestLargeRequestsLeaveRoomForSmallOnes(t *testing.T) {
	m := newModelled(t, 8*time.Millisecond, 0)
	cn := m.open()
	m.submit(cn, block.OpRead, 128*kib, 128)
	m.serve(512)
	before := len(m.ops)
	if m.submit(cn, block.OpRead, 4*kib, 64); len(m.ops) != before+minDepth {
		t.Errorf("%d small requests started", len(m.ops)-before)
	}
}

func TestLongTrimOnACongestedReplica(t *testing.T) {
	m := byHand(t, 0, []Run{{0, []block.DiskID{numbered(1), numbered(2)}}}, 1, 2)
	m.pump()
	m.c.Submit(m.open(), &block.Request{Op: block.OpTrim, Length: mib})
	m.pump()
	m.c.Finished(&m.ops[0].IOs[0])
	slow, ticks := m.ops[0].IOs[1].Copy, 0
	for ; !m.c.hung && slow.state == replicaLive && ticks <= punchTicks; ticks++ {
		m.c.Congested(slow)
		m.tick(1)
	}
	if ticks != punchTicks {
		t.Errorf("blamed after %d ticks", ticks)
	}
}

func TestCongestionKeepsTheWindowClosed(t *testing.T) {
	m := newLimited(t, block.Limits{})
	m.c.SharesDisk(true)
	m.submit(m.open(), block.OpRead, contendedWindow, 8)
	m.c.Congested(m.c.replicas[0])
	if m.tick(excusedTicks); len(m.ops) != 1 {
		t.Errorf("%d requests are running", len(m.ops))
	}
}

// One replica completes all writes at once, and the other answers one request per tick.
func TestOnlyOldAnswersExcuseAReplica(t *testing.T) {
	const writes = 2 * congestedTicks
	for _, tc := range []struct {
		name            string
		inOrder, blamed int // ticks
	}{
		{"hung, but its cache answers", 0, LateTicks},
		{"hangs under a queue", 50, 50 + excusedTicks + 1},
		{"a queue of a minute", writes - 1, writes + excusedTicks},
	} {
		t.Run(tc.name, func(t *testing.T) {
			m := byHand(t, 0, []Run{{0, []block.DiskID{numbered(1), numbered(2)}}}, 1, 2)
			m.pump()
			cn := m.open()
			for i := range int64(writes) {
				m.write(cn, i*4*kib)
				m.c.Finished(&m.ops[i].IOs[0])
			}
			queue, slow, ticks := slices.Clone(m.ops), m.ops[0].IOs[1].Copy, 1
			for m.tick(1); !m.c.hung && slow.state == replicaLive && ticks <= tc.blamed; ticks++ {
				if ticks <= tc.inOrder {
					m.c.Finished(&queue[ticks-1].IOs[1])
				} else {
					m.ops = nil
					m.write(cn, writes*4*kib)
					for _, op := range m.ops {
						m.c.Finished(&op.IOs[0])
						m.c.Finished(&op.IOs[1])
					}
				}
				m.tick(1)
			}
			if ticks != tc.blamed {
				t.Errorf("blamed after %d ticks, want %d", ticks, tc.blamed)
			}
		})
	}
}
