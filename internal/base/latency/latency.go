// Package latency adds up how long operations take: in total, and in the last few seconds.
package latency

import (
	"sync"
	"time"
)

// period is the step of the recent mean, which covers the current period and the one before.
const period = 5 * time.Second

var origin = time.Now()

// Instant is a time on the process's monotonic clock. Now never returns the zero value.
type Instant time.Duration

// Now reads the clock once.
func Now() Instant { return Instant(time.Since(origin)) + 1 }

// Figure is a reading of a Meter.
type Figure struct {
	Count  int64         // of all operations so far
	Total  time.Duration // their sum
	Recent time.Duration // the mean of the last 5 to 10 s; 0 without operations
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
}

type sum struct {
	count int64
	total time.Duration
}

func (s sum) plus(o sum) sum { return sum{s.count + o.count, s.total + o.total} }

// Add records an operation. It does not allocate.
func (m *Meter) Add(began, ended Instant) {
	one := sum{1, time.Duration(ended - began)}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.advance(ended)
	m.all, m.current = m.all.plus(one), m.current.plus(one)
}

// Read returns the figure at a time.
func (m *Meter) Read(now Instant) Figure {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.advance(now)
	recent := m.previous.plus(m.current)
	return Figure{Count: m.all.count, Total: m.all.total, Recent: recent.total / time.Duration(max(recent.count, 1))}
}

func (m *Meter) advance(now Instant) {
	switch n := int64(time.Duration(now) / period); {
	case n == m.period+1:
		m.period, m.previous, m.current = n, m.current, sum{}
	case n > m.period:
		m.period, m.previous, m.current = n, sum{}, sum{}
	}
}
