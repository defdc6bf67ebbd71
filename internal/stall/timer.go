// Package stall measures whether a peer or a disk makes progress, so that an observer can tell a slow
// one from a dead one. Each observer has its own evidence and its own limits.
package stall

import "time"

// Tick is the interval at which an observer looks for progress while it waits.
const Tick = 250 * time.Millisecond

// Timer measures for how long nothing has progressed. It adds up ticks instead of reading a clock, so
// an observer that was itself suspended does not blame its peer. The zero value has just seen progress.
type Timer struct {
	elapsed time.Duration
	count   uint64 // at the latest call of Follow
}

// Observe records one tick.
func (t *Timer) Observe(progressed bool) {
	if t.elapsed += Tick; progressed {
		t.Reset()
	}
}

// Follow records one tick, in which a change of count is progress.
func (t *Timer) Follow(count uint64) {
	t.Observe(count != t.count)
	t.count = count
}

// Reset starts the measurement again.
func (t *Timer) Reset() { t.elapsed = 0 }

// Elapsed returns the length of the ticks since the last progress.
func (t *Timer) Elapsed() time.Duration { return t.elapsed }
