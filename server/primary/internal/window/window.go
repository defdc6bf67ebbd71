// Package window decides how many bytes bulk work keeps in flight: enough to fill the path to a
// disk, and too few to build a queue there. It reads no clock and does not allocate. See "Windows"
// in server/primary/LOAD.md.
package window

import "time"

const (
	// A round lasts for at least so many transfers, and for twice the window's bytes.
	roundTransfers = 8
	// The window doubles while latency is within flat times the base, and shrinks above tolerated
	// times the base.
	flat      = 1.125
	tolerated = 1.5
	// restRounds is how long a window stays at its floor after latency has forced it there.
	restRounds = 24
	// maxDoubts is how many further rests pass before the window accepts a higher base.
	maxDoubts = 3
	// The rounds between two probes start at firstProbe and quadruple up to rarestProbe.
	firstProbe  = 6
	rarestProbe = 96
	// A transfer ends its round at once if it takes so long, and so many times the base.
	jammed      = 500 * time.Millisecond
	jammedRatio = 4
)

// Transfer is a completed read, write or copy. Its times come from any one monotonic clock.
type Transfer struct {
	Bytes      int64
	Start, End time.Duration // without the wait for the window
	Limited    bool          // other work was waiting for the window
}

// Window is a limit on bytes in flight that follows latency. Its user counts those bytes, and
// starts a transfer while they are below Size. It is not safe for concurrent use.
type Window struct {
	floor, ceiling int64
	size           int64   // a multiple of floor
	base           float64 // latency at the floor, in nanoseconds; 0: unknown
	accepted       float64 // see Accept
	round          round

	rest       int // rounds left at the floor
	doubts     int
	probing    bool
	untilProbe int // rounds
	probeEvery int
}

// round sums the transfers that ran at one size of the window.
type round struct {
	since     time.Duration // when the size last changed
	latest    time.Duration // the end of the last transfer
	transfers int
	bytes     int64
	byteTime  float64 // sum of bytes times latency
	limited   bool
}

// New returns a window that starts at floor bytes. The ceiling must be a multiple of the floor.
func New(floor, ceiling int64) Window {
	return Window{floor: floor, ceiling: ceiling, size: floor}
}

// Accept sets a latency that counts as no queue, however low the base. When it falls, the window
// returns to its floor.
func (w *Window) Accept(latency time.Duration) {
	if float64(latency) < w.accepted {
		w.size, w.probing, w.round = w.floor, false, round{since: w.round.latest, latest: w.round.latest}
	}
	w.accepted = float64(latency)
}

// usual returns the latency with which a round is compared.
func (w *Window) usual() float64 { return max(w.base, w.accepted) }

// Size returns the current limit in bytes, which is a multiple of the floor.
func (w *Window) Size() int64 {
	if w.probing {
		return w.floor
	}
	return w.size
}

// Observe records a transfer, which may change Size.
func (w *Window) Observe(t Transfer) {
	r, size := &w.round, w.Size()
	if t.Start < r.since || t.Bytes <= 0 {
		return
	}
	r.latest = t.End
	if took := t.End - t.Start; size > w.floor && took >= jammed && float64(took) >= jammedRatio*w.usual() {
		w.size, w.rest, *r = w.floor, restRounds, round{since: t.End, latest: t.End}
		return
	}
	r.transfers++
	r.bytes += t.Bytes
	r.byteTime += float64(t.Bytes) * float64(max(t.End-t.Start, 1))
	r.limited = r.limited || t.Limited
	if r.transfers < roundTransfers || r.bytes < 2*size {
		return
	}
	w.endRound(r.byteTime/float64(r.bytes), r.limited)
	*r = round{since: r.since, latest: t.End}
	if w.Size() != size {
		r.since = t.End
	}
}

func (w *Window) endRound(latency float64, limited bool) {
	switch {
	case w.rest > 0 && latency > w.accepted:
		w.rest--
	case w.Size() > w.floor:
		w.resize(latency/w.usual(), limited)
	case w.probing:
		// A probe never raises the base, or windows would take each other's queues for the path.
		w.base, w.probing = min(w.base, latency), false
		w.probeAfter(min(4*w.probeEvery, rarestProbe))
	case !limited:
	case w.base > 0 && latency > flat*w.usual() && w.doubts < maxDoubts:
		// Either the path has become slower, or other windows have yet to notice their queues.
		w.doubts, w.rest = w.doubts+1, restRounds
	default:
		w.base, w.doubts, w.rest = latency, 0, 0
		w.probeAfter(firstProbe)
		w.resize(1, limited)
	}
}

func (w *Window) probeAfter(rounds int) { w.probeEvery, w.untilProbe = rounds, rounds }

// resize ends a round whose latency was ratio times the base.
func (w *Window) resize(ratio float64, limited bool) {
	switch {
	case ratio > tolerated:
		w.size = max(int64(float64(w.size)*tolerated/ratio), w.size/2)
	case limited && ratio <= flat:
		w.size *= 2
	case limited:
		w.size += w.floor
	}
	w.size = min(max(w.size-w.size%w.floor, w.floor), w.ceiling)
	if w.size == w.floor {
		w.rest = restRounds
		return
	}
	w.untilProbe--
	w.probing = w.untilProbe == 0
}
