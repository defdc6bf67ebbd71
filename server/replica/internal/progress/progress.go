// Package progress decides from the duration of probes whether a disk is hung or slow, or only
// busy. See "Hung and slow disks" in ../../DESIGN.md.
package progress

import (
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/blockstat"
)

// Tick is the interval at which a disk is observed. Durations are counted in ticks, so a process
// that was itself stalled does not blame its disk.
const Tick = 250 * time.Millisecond

const (
	ticksPerSecond = int(time.Second / Tick)
	lateTicks      = ticksPerSecond     // a probe that takes this long is late
	hungTicks      = 4 * ticksPerSecond // without a completed write
	// partialHungTicks applies instead if only syncs are counted, since one can take seconds.
	partialHungTicks = 15 * ticksPerSecond

	slowStrikes  = 4 // late probes that make a disk slow
	promptProbes = 3 // in a row, that cancel all strikes

	// A device that sustains either rate is busy, which explains any latency. Both are below what a
	// rotating disk or a small cloud volume delivers.
	busyOpsPerSecond   = 50
	busyBytesPerSecond = 4 << 20

	// A busy device has a long queue if its requests take this long on average.
	queuedMillis = 200
	// queuedTicks is how long a probe may wait behind slow reads and flushes before that counts.
	queuedTicks = 30 * ticksPerSecond
	// congestedTicks is how long one sample proves congestion.
	congestedTicks = 2
)

// Work is what a disk has completed, as totals.
type Work struct {
	Written uint64 // rises only when a write reaches the device; the unit is arbitrary
	Ops     uint64 // reads and writes
	Bytes   uint64 // read and written
	Millis  uint32 // sum of the latencies of Ops; it wraps
	// A write to a journal can need several cache flushes, and counts in Ops only after the last.
	Flushes     uint64
	FlushMillis uint32 // sum of their latencies; it wraps
	// Partial means that the totals count only syncs, so a busy disk cannot be told from a slow one.
	Partial bool
}

// busySince reports whether the device has sustained a busy rate over so many ticks.
func (w Work) busySince(before Work, ticks int) bool {
	perSecond := func(n uint64) uint64 { return n * uint64(ticksPerSecond) / uint64(ticks) }
	return perSecond(w.Ops-before.Ops) >= busyOpsPerSecond || perSecond(w.Bytes-before.Bytes) >= busyBytesPerSecond
}

// Detector follows the probes of one disk. The zero value is a healthy disk.
type Detector struct {
	ticks   int  // of the running probe, since its start or its last strike
	start   Work // at the first of those ticks
	last    Work // at the latest tick
	stalled int  // ticks since the last completed write, or slow read or flush
	behind  int  // ticks since the last completed write

	congested int // ticks left

	strikes, prompt int
}

// Hung reports whether the disk has completed no write for 4 s although a probe waits.
func (d *Detector) Hung() bool {
	return d.stalled >= partialHungTicks || d.stalled >= hungTicks && !d.last.Partial
}

// Slow reports whether probes keep being late while the disk is not busy.
func (d *Detector) Slow() bool { return d.strikes >= slowStrikes }

// Standstill returns for how long the disk has completed no write although a probe waits.
func (d *Detector) Standstill() time.Duration { return time.Duration(d.stalled) * Tick }

// Congested reports whether the device is working off a backlog.
func (d *Detector) Congested() bool { return d.congested > 0 }

// Resting records a tick between two probes.
func (d *Detector) Resting(now Work) { d.sample(now, false) }

// sample reports whether the device has worked off a backlog since the last tick. A probe that waits
// while other writes complete reveals a queue that the device's statistics do not include.
func (d *Detector) sample(now Work, probeWaits bool) bool {
	slow := func(ops uint64, millis uint32) bool { return ops > 0 && uint64(millis) >= queuedMillis*ops }
	ops := now.Ops - d.last.Ops
	backlog := !now.Partial && d.last.Ops > 0 && (slow(ops, now.Millis-d.last.Millis) ||
		slow(now.Flushes-d.last.Flushes, now.FlushMillis-d.last.FlushMillis) || probeWaits && ops > 0 && now.Written != d.last.Written)
	d.last, d.congested = now, max(d.congested-1, 0)
	if backlog {
		d.congested = congestedTicks
	}
	return backlog
}

// Waiting records that the probe has run for another tick.
func (d *Detector) Waiting(now Work) {
	if now.Written != d.last.Written {
		d.stalled, d.behind = 0, 0
	}
	if d.behind++; d.sample(now, true) && d.behind <= queuedTicks {
		d.stalled = 0
	}
	d.stalled++
	if d.ticks == 0 {
		d.start = now
	}
	d.ticks++
	if d.ticks >= hungTicks && now.Written != d.start.Written { // a trickle of writes hides no endless probe
		d.late()
	}
}

// Done records the end of the probe.
func (d *Detector) Done() {
	if d.ticks >= lateTicks {
		d.late()
	} else if d.prompt++; d.prompt >= promptProbes {
		d.strikes = 0
	}
	d.ticks, d.stalled, d.behind = 0, 0, 0
}

func (d *Detector) late() {
	switch {
	case d.last.Partial:
	case !d.last.busySince(d.start, d.ticks-1):
		d.strikes, d.prompt = d.strikes+1, 0
	case !d.Slow(): // the reads of its own rebuild must not clear a slow disk
		d.strikes = max(d.strikes-1, 0)
	}
	d.ticks = 0
}

// OfDevice returns what a block device has completed. It does not wait for the device. A file
// system without a single block device, such as btrfs, has no such statistics.
func OfDevice(device uint64) (w Work, ok bool) {
	stat, _ := blockstat.Of(unix.Major(device), unix.Minor(device))
	return workOf(stat.Completed)
}

// workOf measures the writes in bytes, because a frozen file system still sends empty ones to flush
// the cache.
func workOf(c blockstat.Completed) (w Work, ok bool) {
	w = Work{
		Written: c.WrittenBytes, Ops: c.Reads + c.Writes, Bytes: c.ReadBytes + c.WrittenBytes, Millis: c.Millis,
		Flushes: c.Flushes, FlushMillis: c.FlushMillis,
	}
	return w, w.Ops > 0
}
