// Package progress decides from the duration of probes whether a disk is hung or slow, or only
// busy. See "Hung and slow disks" in ../../DESIGN.md.
package progress

import "time"

// Tick is the interval at which a running probe is observed. Durations are counted in ticks, so a
// process that was itself stalled does not blame its disk.
const Tick = 250 * time.Millisecond

const (
	ticksPerSecond = int(time.Second / Tick)
	lateTicks      = ticksPerSecond     // a probe that takes this long is late
	hungTicks      = 4 * ticksPerSecond // without a completed write

	slowStrikes  = 4 // late probes that make a disk slow
	promptProbes = 3 // in a row, that cancel all strikes

	// A device that sustains either rate is busy, which explains any latency. Both are below what a
	// rotating disk or a small cloud volume delivers.
	busyOpsPerSecond   = 50
	busyBytesPerSecond = 4 << 20
)

// Work is what a disk has completed, as totals.
type Work struct {
	Written uint64 // rises only when a write reaches the device; the unit is arbitrary
	Ops     uint64 // reads and writes
	Bytes   uint64 // read and written
}

// Judge follows the probes of one disk. The zero value is a healthy disk.
type Judge struct {
	ticks   int  // of the running probe, since its start or its last strike
	start   Work // at the first of those ticks
	last    Work // at the latest tick
	stalled int  // ticks since the last completed write

	strikes, prompt int
}

// Hung reports whether the disk has completed no write for 4 s although a probe waits.
func (j *Judge) Hung() bool { return j.stalled >= hungTicks }

// Slow reports whether probes keep being late while the disk is not busy.
func (j *Judge) Slow() bool { return j.strikes >= slowStrikes }

// Waiting records that the probe has run for another tick.
func (j *Judge) Waiting(now Work) {
	if j.stalled > 0 && now.Written != j.last.Written {
		j.stalled = 0
	}
	if j.ticks == 0 {
		j.start = now
	}
	j.ticks, j.stalled, j.last = j.ticks+1, j.stalled+1, now
	if j.ticks >= hungTicks && now.Written != j.start.Written { // a trickle of writes hides no endless probe
		j.late()
	}
}

// Done records the end of the probe.
func (j *Judge) Done() {
	if j.ticks >= lateTicks {
		j.late()
	} else if j.prompt++; j.prompt >= promptProbes {
		j.strikes = 0
	}
	j.ticks, j.stalled = 0, 0
}

func (j *Judge) late() {
	perSecond := func(n uint64) uint64 { return n * uint64(ticksPerSecond) / uint64(j.ticks-1) }
	if perSecond(j.last.Ops-j.start.Ops) < busyOpsPerSecond && perSecond(j.last.Bytes-j.start.Bytes) < busyBytesPerSecond {
		j.strikes, j.prompt = j.strikes+1, 0
	} else {
		j.strikes = max(min(j.strikes, slowStrikes)-1, 0)
	}
	j.ticks = 0
}
