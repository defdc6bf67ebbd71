package latency

import (
	"testing"
	"time"
)

func TestRecentMeanForgetsAndTotalsDoNot(t *testing.T) {
	const ms, s = time.Millisecond, time.Second
	var m Meter
	add := func(at, took time.Duration) { m.Add(Instant(at-took), Instant(at)) }
	expect := func(at time.Duration, want Figure) {
		t.Helper()
		if got := m.Read(Instant(at)); got != want {
			t.Errorf("at %v: %+v, want %+v", at, got, want)
		}
	}
	expect(0, Figure{})
	add(1*s, 10*ms)
	add(6*s, 30*ms)
	add(4*s, 50*ms) // its goroutine was delayed
	expect(9*s, Figure{3, 90 * ms, 30 * ms})
	expect(10*s, Figure{3, 90 * ms, 40 * ms})
	expect(15*s, Figure{3, 90 * ms, 0})
	add(16*s, 10*ms)
	expect(60*s, Figure{4, 100 * ms, 0})
}

func TestOperationsWithoutAResultCountAsRecent(t *testing.T) {
	const ms, s = time.Millisecond, time.Second
	var m Meter
	expect := func(at time.Duration, want Figure) {
		t.Helper()
		if got := m.Read(Instant(at)); got != want {
			t.Errorf("at %v: %+v, want %+v", at, got, want)
		}
	}
	m.End(m.Begin(Instant(s-2*ms)), Instant(s), true)
	first := m.Begin(Instant(2 * s))
	expect(2500*ms, Figure{1, 2 * ms, 2 * ms})
	second := m.Begin(Instant(3 * s))
	expect(4*s, Figure{1, 2 * ms, 2 * s})
	expect(30*s, Figure{1, 2 * ms, 28 * s})
	m.End(first, Instant(32*s), true)
	expect(35*s, Figure{2, 30*s + 2*ms, 30 * s})
	expect(45*s, Figure{2, 30*s + 2*ms, 13 * s})
	m.End(second, Instant(46*s), false)
	expect(50*s, Figure{2, 30*s + 2*ms, 0})
}
