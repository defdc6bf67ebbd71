package storagenode

import (
	"os"
	"runtime"
	"time"

	"github.com/prometheus/procfs"
)

// A server is short of CPU or bandwidth if that held for most of shortagePeriod. It then says so for
// shortageMemory, because the volumes that have left would otherwise return at once. That time doubles
// whenever the shortage returns with them.
const (
	shortagePeriod = 5 * time.Minute
	shortageShare  = 0.9
	shortageMemory = time.Hour
	longestMemory  = 24 * time.Hour
)

// threadTimes is how long a process's threads have run, and how long they have waited for a CPU.
type threadTimes struct{ running, waiting time.Duration }

// shortageMeter tells the leader whether primaries should leave this server although their consumers are
// here. See "Choosing the primary" in raft/internal/leader/DESIGN.md.
type shortageMeter struct {
	times     func() threadTimes
	saturated func() bool // the network holds this server's writes back now

	began         time.Time // of the current period
	before        threadTimes
	samples, full int // of saturated in that period
	until         time.Time
	memory        time.Duration // that led to until
}

// short takes a sample, and reports whether the server is short of CPU or bandwidth.
func (m *shortageMeter) short(now time.Time) bool {
	if m.samples++; m.saturated() {
		m.full++
	}
	if period := now.Sub(m.began); period >= shortagePeriod {
		times := m.times()
		running := (times.running - m.before.running).Seconds() / period.Seconds()
		waiting := (times.waiting - m.before.waiting).Seconds() / period.Seconds()
		// Threads wait beside busy neighbours, and at a CPU limit. Their waits matter only if the server has work.
		cpu := max(running/float64(runtime.GOMAXPROCS(0)), min(waiting/running, 2*running))
		if !m.began.IsZero() && (cpu >= shortageShare || float64(m.full) >= shortageShare*float64(m.samples)) {
			m.note(now)
		}
		m.began, m.before, m.samples, m.full = now, times, 0, 0
	}
	return now.Before(m.until)
}

// note records a period with a shortage.
func (m *shortageMeter) note(now time.Time) {
	switch relieved := now.Sub(m.until); {
	case relieved > shortageMemory:
		m.memory = shortageMemory
	case relieved > 0:
		m.memory = min(2*m.memory, longestMemory)
	}
	m.until = now.Add(m.memory)
}

// ownThreadTimes omits the threads that it cannot read, which at worst hides a shortage.
func ownThreadTimes() (sum threadTimes) {
	threads, _ := procfs.AllThreads(os.Getpid())
	for _, thread := range threads {
		if s, err := thread.Schedstat(); err == nil {
			sum.running += time.Duration(s.RunningNanoseconds)
			sum.waiting += time.Duration(s.WaitingNanoseconds)
		}
	}
	return sum
}
