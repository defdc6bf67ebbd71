package window

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

const (
	mib = 1 << 20
	ms  = time.Millisecond
)

// path is a disk that serves transfers one at a time, followed by a delay in which they overlap.
type path struct {
	perMiB, delay time.Duration
	jitter        float64 // the delay varies by this share in both directions
}

// flow is bulk work that offers depth transfers at a time.
type flow struct {
	Window
	length, depth, running, moved int64
}

type flight struct {
	Transfer
	flow *flow
}

type model struct {
	path
	random      *rand.Rand
	flows       []*flow
	flights     []flight
	now, freeAt time.Duration
}

func newModel(p path) *model { return &model{path: p, random: rand.New(rand.NewPCG(1, 2))} }

func (m *model) add(w Window, length int64) *flow {
	f := &flow{Window: w, length: length, depth: 1000}
	m.flows = append(m.flows, f)
	return f
}

func (m *model) start(f *flow) {
	for ; f.running < f.depth && f.running*f.length < f.Size(); f.running++ {
		m.freeAt = max(m.freeAt, m.now) + m.perMiB*time.Duration(f.length)/mib
		delay := time.Duration(float64(m.delay) * (1 + m.jitter*(2*m.random.Float64()-1)))
		m.flights = append(m.flights, flight{Transfer{Bytes: f.length, Start: m.now, End: m.freeAt + delay}, f})
	}
}

// run moves so many MiB. It returns their rate a second, and the mean time for which a light
// client would have waited for the disk.
func (m *model) run(mibs int64) (rate float64, wait time.Duration) {
	began, waits := m.now, 0.0
	for left := mibs * mib; left > 0; {
		for _, f := range m.flows {
			m.start(f)
		}
		next := slices.MinFunc(m.flights, func(a, b flight) int { return cmp.Compare(a.End, b.End) })
		i, f := slices.Index(m.flights, next), next.flow
		m.flights = slices.Delete(m.flights, i, i+1)
		before, after := float64(max(m.freeAt-m.now, 0)), float64(max(m.freeAt-next.End, 0))
		waits += (before*before - after*after) / 2
		m.now, next.Limited = next.End, f.running < f.depth
		f.Observe(next.Transfer)
		f.running, f.moved, left = f.running-1, f.moved+next.Bytes, left-next.Bytes
	}
	return float64(mibs) / (m.now - began).Seconds(), time.Duration(waits / float64(m.now-began))
}

func adaptive() Window { return New(mib, 16*mib) }

func measure(p path, w Window, length int64) (rate float64, wait time.Duration) {
	m := newModel(p)
	m.add(w, length)
	return m.run(5000)
}

var (
	serial = path{perMiB: 8 * ms}
	pipe   = path{perMiB: ms, delay: 120 * ms}
)

func TestFillsThePathWithoutAQueue(t *testing.T) {
	for name, p := range map[string]path{
		"serial disk": serial,
		"long pipe":   pipe,
		"uneven pipe": {perMiB: ms, delay: 20 * ms, jitter: 0.5},
		"fast disk":   {perMiB: ms / 3, delay: 2 * ms / 3, jitter: 0.3},
	} {
		for _, length := range []int64{mib / 8, mib} {
			t.Run(fmt.Sprint(name, "/", length), func(t *testing.T) {
				most, _ := measure(p, New(16*mib, 16*mib), length)
				_, least := measure(p, New(mib, mib), length)
				rate, wait := measure(p, adaptive(), length)
				t.Logf("%.2f of the full rate; a light client waits %v, and %v at the floor", rate/most, wait, least)
				if rate < 0.8*most {
					t.Error("the path is not full")
				}
				if wait > least*5/4+p.delay*5/4 {
					t.Error("a queue has formed")
				}
			})
		}
	}
}

// Each window that arrives measures a base that includes the queues of the others.
func TestWindowsDoNotOutbidEachOther(t *testing.T) {
	for _, flows := range []int64{2, 3, 4, 8} {
		t.Run(fmt.Sprint(flows), func(t *testing.T) {
			m := newModel(serial)
			for range flows {
				m.add(adaptive(), mib)
				m.run(137)
			}
			_, wait := m.run(5000 * flows)
			each := float64(wait) / float64(serial.perMiB) / float64(flows)
			least := slices.MinFunc(m.flows, func(a, b *flow) int { return cmp.Compare(a.moved, b.moved) })
			share := float64(least.moved) / (5000 * mib)
			t.Logf("each queues %.1f MiB; the slowest has %.2f of an equal share", each, share)
			if each > 2 || share < 0.5 {
				t.Fail()
			}
		})
	}
}

func TestFollowsAChangingPath(t *testing.T) {
	m := newModel(pipe)
	m.add(adaptive(), mib)
	for i, p := range []path{{perMiB: ms / 10, delay: ms}, pipe, serial, pipe} {
		m.path = p
		m.run(4000)
		rate, wait := m.run(4000)
		if freshRate, freshWait := measure(p, adaptive(), mib); rate < 0.9*freshRate || wait > 2*freshWait {
			t.Errorf("path %d: %.0f MiB/s and a wait of %v; a new window has %.0f and %v", i, rate, wait, freshRate, freshWait)
		}
	}
}

func TestGrowsOnlyWhileItLimits(t *testing.T) {
	m := newModel(pipe)
	f := m.add(adaptive(), mib)
	f.depth = 3
	if m.run(1000); f.Size() != 4*mib {
		t.Errorf("the window is %d MiB", f.Size()/mib)
	}
}
