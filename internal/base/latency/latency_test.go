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
