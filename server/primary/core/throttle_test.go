package core

import (
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	kib = 1 << 10
	mib = 1 << 20
)

// limited is a core with a fake clock, and clients that keep their queues full. Its disk is instant.
type limited struct {
	*handled
	payload  []byte
	next     int64 // offset of the next request
	answered map[*Conn]int
	longest  map[*Conn]time.Duration
	sent     map[*block.Request]submission
}

type submission struct {
	conn *Conn
	at   time.Duration
}

func newLimited(t *testing.T, l block.Limits) *limited {
	var groups []ExtentGroup
	for i := range block.GroupIndex(4) {
		groups = append(groups, ExtentGroup{i, []block.DiskID{numbered(1)}})
	}
	m := &limited{
		handled: byHand(t, Move{}, groups, 1), payload: make([]byte, 16*mib),
		answered: map[*Conn]int{}, longest: map[*Conn]time.Duration{}, sent: map[*block.Request]submission{},
	}
	m.pump()
	m.tick(10)
	m.setLimits(l)
	return m
}

// setLimits delivers a map with these limits, and with attachment 6 for kernel devices.
func (m *limited) setLimits(l block.Limits) {
	mp := Map{Generation: m.c.generation, Volume: m.c.info, Attachments: []Attachment{
		{ID: block.AttachmentID{UUID: id(5)}}, {ID: block.AttachmentID{UUID: id(6)}},
	}}
	mp.Volume.Limits = l
	m.c.Learn(mp)
	m.pump()
}

func (m *limited) openDevice() *Conn {
	cn := &Conn{Attachment: block.AttachmentID{UUID: id(6)}, Epoch: 1, Number: 1}
	m.c.Connect(cn)
	m.pump()
	return cn
}

// submit sends n requests to consecutive ranges.
func (m *limited) submit(cn *Conn, op block.Op, length int64, n int) {
	m.c.Now(m.now)
	for range n {
		if m.next+length > m.c.info.Size {
			m.next = 0
		}
		r := &block.Request{Op: op, Offset: m.next, Length: length}
		if op == block.OpWrite {
			r.Data = m.payload[:length]
		}
		m.next += length
		m.sent[r] = submission{cn, m.now}
		m.c.Submit(cn, r)
	}
	m.pump()
}

// finish completes the first n running requests.
func (m *limited) finish(n int) {
	ops := slices.Clone(m.ops[:n])
	m.ops = m.ops[n:]
	for _, op := range ops {
		for i := range op.IOs {
			m.c.Finished(&op.IOs[i])
		}
	}
	m.pump()
}

// run replaces each answered request with a new one, and follows HeldUntil as the driver does.
func (m *limited) run(d time.Duration) {
	clear(m.answered)
	clear(m.longest)
	for end := m.now + d; m.now < end; m.pump() {
		for len(m.ops) > 0 {
			m.finish(len(m.ops))
			done := m.done
			m.done = nil
			for _, r := range done {
				s := m.sent[r]
				delete(m.sent, r)
				if r.Err != nil {
					m.t.Fatal(r.Err)
				}
				m.answered[s.conn]++
				m.longest[s.conn] = max(m.longest[s.conn], m.now-s.at)
				m.submit(s.conn, r.Op, r.Length, 1)
			}
		}
		at, held := m.c.HeldUntil()
		if !held || at <= m.now {
			m.t.Fatalf("at %v, requests are held until %v (%v)", m.now, at, held)
		}
		m.now = at
	}
}

func near(t *testing.T, what string, got, want int) {
	t.Helper()
	if math.Abs(float64(got-want)) > 0.02*float64(want)+1 {
		t.Errorf("%s: %d, want %d", what, got, want)
	}
}

func TestLimitsHoldForAllConnectionsTogether(t *testing.T) {
	for _, c := range []struct {
		limits block.Limits
		op     block.Op
		length int64
		depth  int
		want   int // requests in 30 s
	}{
		{block.Limits{IOPS: 100}, block.OpWrite, 4 * kib, 1, 3000},
		{block.Limits{IOPS: 100}, block.OpRead, 4 * kib, 128, 3000},
		{block.Limits{IOPS: 100, Throughput: 5 * mib}, block.OpTrim, mib, 4, 3000},
		{block.Limits{Throughput: 5 * mib}, block.OpWrite, mib, 128, 150},
		{block.Limits{Throughput: 5 * mib}, block.OpRead, 8 * mib, 1, 19},
		{block.Limits{IOPS: 3000, Throughput: 125 * mib}, block.OpWrite, 4 * kib, 8, 90000},
		{block.Limits{IOPS: 3000, Throughput: 125 * mib}, block.OpRead, mib, 8, 3750},
	} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			m := newLimited(t, c.limits)
			a, b := m.open(), m.open()
			m.submit(a, c.op, c.length, c.depth)
			m.submit(b, c.op, c.length, c.depth)
			m.run(30 * time.Second)
			near(t, "requests", m.answered[a]+m.answered[b], c.want)
			if s := m.c.Status(); s.ThrottledTime < 30*time.Second || s.ThrottledTime > m.now || s.Overruns != 0 {
				t.Errorf("throttled for %v, with %d overruns", s.ThrottledTime, s.Overruns)
			}
		})
	}
}

func TestBurstAllowanceIsHalfASecond(t *testing.T) {
	m := newLimited(t, block.Limits{IOPS: 100})
	cn := m.open()
	for range 2 {
		m.submit(cn, block.OpWrite, 4*kib, 200)
		if len(m.ops) != 51 {
			t.Fatalf("%d requests started at once", len(m.ops))
		}
		m.c.Disconnect(cn)
		m.finish(len(m.ops))
		m.tick(300)
		cn = m.open()
	}
	if s := m.c.Status(); s.ThrottledTime != 0 || s.Throttled != 0 {
		t.Errorf("dropped requests count as throttled: %v, %d", s.ThrottledTime, s.Throttled)
	}
}

func TestLimitsChangeWhileRequestsWait(t *testing.T) {
	m := newLimited(t, block.Limits{IOPS: 1000})
	cn := m.open()
	m.submit(cn, block.OpWrite, 4*kib, 64)
	m.run(time.Second)
	for _, iops := range []int64{100, 2000} {
		m.setLimits(block.Limits{IOPS: iops})
		m.run(2 * time.Second)
		near(t, "requests", m.answered[cn], 2*int(iops))
	}
	if m.setLimits(block.Limits{}); len(m.ops) != 64 {
		t.Errorf("%d of 64 requests started when the limit was lifted", len(m.ops))
	}
}

func TestLiftedLimitForgivesDebt(t *testing.T) {
	m := newLimited(t, block.Limits{Throughput: 5 * mib})
	m.submit(m.open(), block.OpRead, 8*mib, 2)
	m.finish(1)
	if m.setLimits(block.Limits{IOPS: 100}); len(m.ops) != 1 {
		t.Error("the second request did not start")
	}
}

// A device whose queue is too long exceeds the limit. One whose queue fits obeys it at once.
func TestDeviceNeverWaitsBeyondItsDeadline(t *testing.T) {
	m := newLimited(t, block.Limits{IOPS: 100})
	long := m.openDevice()
	m.submit(long, block.OpWrite, 4*kib, 512)
	m.run(10 * time.Second)
	overruns := m.c.Status().Overruns
	if m.longest[long] != block.MaxThrottleDelay || overruns == 0 {
		t.Errorf("a request waited %v, with %d overruns", m.longest[long], overruns)
	}
	m.c.Disconnect(long)
	m.finish(len(m.ops))
	m.done = nil
	short := m.openDevice()
	m.submit(short, block.OpWrite, 4*kib, 20)
	m.run(10 * time.Second)
	near(t, "requests", m.answered[short], 1000)
	if more := m.c.Status().Overruns - overruns; more > 0 {
		t.Errorf("%d overruns with a short queue", more)
	}
}

// The wait for the range lock counts towards the deadline.
func TestOverlappingWritesShareOneDeadline(t *testing.T) {
	m := newLimited(t, block.Limits{Throughput: 5 * mib})
	cn := m.openDevice()
	for range 20 {
		m.submit(cn, block.OpWrite, 16*mib, 1)
		m.now += time.Millisecond
	}
	if m.run(5 * time.Second); m.longest[cn] > block.MaxThrottleDelay {
		t.Errorf("a request waited %v", m.longest[cn])
	}
}

func TestPlainQueueDoesNotPushDeviceBeyondTheLimit(t *testing.T) {
	m := newLimited(t, block.Limits{IOPS: 100})
	plain, device := m.open(), m.openDevice()
	m.submit(plain, block.OpWrite, 4*kib, 500)
	m.submit(device, block.OpWrite, 4*kib, 16)
	m.run(time.Second)
	m.run(10 * time.Second)
	near(t, "plain requests", m.answered[plain], 500)
	near(t, "device requests", m.answered[device], 500)
}
