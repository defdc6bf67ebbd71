// Package latency adds up how long operations take: in total, and in the last few seconds.
package latency

import (
	"sync"
	"time"
)

// period is the step of the recent mean, which covers the current period and the one before.
const period = 5 * time.Second

// longWait is the time without a result from which running operations count in the recent mean.
const longWait = time.Second

var origin = time.Now()

// Instant is a time on the process's monotonic clock. Now never returns the zero value.
type Instant time.Duration

// Now reads the clock once.
func Now() Instant { return Instant(time.Since(origin)) + 1 }

// Figure is a reading of a Meter.
type Figure struct {
	Count int64         // of all operations so far
	Total time.Duration // their sum
	// Recent is the mean of the last 5 to 10 s, or 0 without operations. If running operations have
	// had no result for a second or more, it is at least that time.
	Recent time.Duration
}

// Figures are those of a disk or a replica.
type Figures struct {
	Write, Flush Figure
	Probe        Figure // only a disk's own server has one
}

// Meter times one kind of operation. The zero value is ready to use, and safe for concurrent use.
type Meter struct {
	mu                sync.Mutex
	period            int64 // the number of current
	all               sum
	current, previous sum
	running           int     // operations between Begin and End
	waitsSince        Instant // since when they have had no result
}

type sum struct {
	count int64
	total time.Duration
}

func (s sum) plus(o sum) sum { return sum{s.count + o.count, s.total + o.total} }

// Begin records the start of an operation, and returns now. Exactly one End must follow. Neither
// allocates.
func (m *Meter) Begin(now Instant) Instant {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.running++; m.running == 1 {
		m.waitsSince = now
	}
	return now
}

// End records the result of an operation. Only one that has succeeded counts.
func (m *Meter) End(began, now Instant, succeeded bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.running, m.waitsSince = m.running-1, max(m.waitsSince, now)
	if succeeded {
		m.add(began, now)
	}
}

// Add records a completed operation for which Begin was not called.
func (m *Meter) Add(began, ended Instant) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.add(began, ended)
}

func (m *Meter) add(began, ended Instant) {
	one := sum{1, time.Duration(ended - began)}
	m.advance(ended)
	m.all, m.current = m.all.plus(one), m.current.plus(one)
}

// Read returns the figure at a time.
func (m *Meter) Read(now Instant) Figure {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.advance(now)
	recent := m.previous.plus(m.current)
	f := Figure{Count: m.all.count, Total: m.all.total, Recent: recent.total / time.Duration(max(recent.count, 1))}
	if waited := time.Duration(now - m.waitsSince); m.running > 0 && waited >= longWait {
		f.Recent = max(f.Recent, waited)
	}
	return f
}

func (m *Meter) advance(now Instant) {
	switch n := int64(time.Duration(now) / period); {
	case n == m.period+1:
		m.period, m.previous, m.current = n, m.current, sum{}
	case n > m.period:
		m.period, m.previous, m.current = n, sum{}, sum{}
	}
}
