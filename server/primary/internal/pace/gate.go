package pace

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/primary/internal/window"
)

// MaxWindow is the most steps that a stream runs at a time.
const MaxWindow = 16

const (
	// The least steps that a stream of copies may run at a time. A scrub starts from one.
	idleFloor, contendedFloor = 4, 2
	// burst is how many steps of balancing start together while clients are active. They overlap,
	// and so disturb clients for little longer than one.
	burst = 4
	// maxRest bounds the pause after a burst, so that work advances under any load.
	maxRest = 200 * time.Millisecond
	// outrankedRest is the pause after a step of a snapshot while a live volume is rebuilt.
	outrankedRest = time.Second
	// For the last clientShare of each shareCycle, a scrub yields to clients whatever its rate.
	clientShare, shareCycle = 100 * time.Millisecond, 500 * time.Millisecond
	// catchUp is how much lost time a scrub may make up for: that share, and timers that fire late.
	catchUp = clientShare + 20*time.Millisecond
	// A step may never report back. It stops counting after this multiple of the duration of recent
	// steps, within these limits.
	timeoutFactor          = 4
	minTimeout, maxTimeout = 200 * time.Millisecond, 5 * time.Second
)

// conditions is what a stream must consider besides its own steps.
type conditions struct {
	contenders int   // as in Advice
	rate       int64 // bytes per second that it should reach even beside clients
	outranked  bool  // more important copying uses one of its disks
}

// flight is an admitted step that has not reported back.
type flight struct {
	ticket    core.Ticket
	began     time.Duration
	contended bool
}

// gate decides when the steps of a stream start. It reads no clock, and is not safe for concurrent
// use.
type gate struct {
	work core.Work
	conditions

	// The windows count steps. Beside clients, a step takes longer and may be split into pieces.
	idle, contended window.Window
	full            bool // the first waiter waits for the window

	tickets core.Ticket
	flights []flight      // oldest first
	slowest time.Duration // of recent steps
	endedAt time.Duration // of the last step

	burstLeft int           // steps that may still join the current burst
	rest      time.Duration // the longest that a step of the current burst asked for
	paidUntil time.Duration // the time that admitted steps account for, at the rate
}

func newGate(work core.Work) gate {
	g := gate{work: work, idle: window.New(idleFloor, MaxWindow), contended: window.New(contendedFloor, MaxWindow), slowest: minTimeout}
	if work == core.WorkScrub {
		g.idle, g.contended = window.New(1, MaxWindow), window.New(1, MaxWindow)
	}
	return g
}

func (g *gate) window(contended bool) *window.Window {
	if contended {
		return &g.contended
	}
	return &g.idle
}

// width returns how many steps may run at a time, unless the stream rests.
func (g *gate) width() int { return int(g.window(g.contenders > 0).Size()) }

// admit starts a step, or returns how long it must wait unless another ends first.
func (g *gate) admit(now time.Duration, bytes int64) (_ core.Ticket, wait time.Duration) {
	g.expire(now)
	due := now + maxTimeout
	if g.rate > 0 {
		due = g.paidUntil + time.Duration(bytes)*time.Second/time.Duration(g.rate)
	}
	hurryAt := due
	if left := shareCycle - now%shareCycle; left <= clientShare {
		hurryAt = max(due, now+left)
	}
	switch rests := g.outranked || g.contenders > 0 && g.work.Yields(); {
	case !rests, now >= hurryAt:
		wait = g.untilFewer(now, g.width())
		g.full, g.rest = wait > 0, 0
	default:
		wait, g.full = min(g.joinBurst(now), hurryAt-now), false
	}
	if wait > 0 {
		return 0, wait
	}
	g.tickets++
	g.paidUntil = min(max(due, now-catchUp), now)
	g.flights = append(g.flights, flight{g.tickets, now, g.contenders > 0})
	return g.tickets, 0
}

// joinBurst adds a step to the current burst or starts the next, or returns how long it must wait.
func (g *gate) joinBurst(now time.Duration) time.Duration {
	if g.burstLeft > 0 {
		g.burstLeft--
		return 0
	}
	rest := min(g.rest*time.Duration(g.contenders), maxRest)
	if g.outranked {
		rest = outrankedRest
	}
	if wait := max(g.untilFewer(now, 1), g.endedAt+rest-now); wait > 0 {
		return wait
	}
	if g.rest = 0; g.work == core.WorkBalance {
		g.burstLeft = burst - 1
	}
	return 0
}

// untilFewer returns 0 if fewer than n steps run, and otherwise the time until the oldest expires.
func (g *gate) untilFewer(now time.Duration, n int) time.Duration {
	if len(g.flights) < n {
		return 0
	}
	return g.expiry(g.flights[0]) - now
}

func (g *gate) expiry(f flight) time.Duration {
	return f.began + min(max(timeoutFactor*g.slowest, minTimeout), maxTimeout)
}

func (g *gate) expire(now time.Duration) {
	g.flights = slices.DeleteFunc(g.flights, func(f flight) bool { return now >= g.expiry(f) })
}

// active reports whether a step runs or has just ended.
func (g *gate) active(now time.Duration) bool {
	g.expire(now)
	return len(g.flights) > 0 || g.endedAt > 0 && now-g.endedAt < maxRest
}

// done ends a step, which may have expired or ended before.
func (g *gate) done(now time.Duration, ticket core.Ticket, r Result) {
	if i := slices.IndexFunc(g.flights, func(f flight) bool { return f.ticket == ticket }); i >= 0 {
		if r.Took > 0 {
			g.window(g.flights[i].contended).Observe(window.Transfer{Bytes: 1, Start: now - r.Took, End: now, Limited: g.full})
		}
		g.flights = slices.Delete(g.flights, i, i+1)
	}
	if r.Took > 0 {
		g.slowest = max(r.Took, g.slowest-g.slowest/8)
		g.endedAt, g.burstLeft, g.rest = now, 0, max(g.rest, r.Rest)
	}
}
