// Package loop runs the small requests of many volumes to completion on a few goroutines. A loop reads
// their sockets, submits their disk I/O together, and collects the results. See DESIGN.md.
package loop

import (
	"math"
	"sync/atomic"
	"time"
)

// A disk whose call has taken longer than quickCall is avoided for penalty times as long, so that it
// takes only a small share of a loop's time.
const (
	quickCall  = time.Millisecond
	penalty    = 10
	maxPenalty = 10 * time.Second
)

// Sender holds frames for one socket.
type Sender interface {
	// Send starts to send the frames. It does not block.
	Send()
}

// Disk remembers whether a disk has lately blocked a loop. The zero value is a quick disk.
type Disk struct{ avoidedUntil atomic.Int64 }

// call is a function that may block on a disk.
type call struct {
	disk *Disk
	run  func()
}

// Round is one pass of a loop over the members that have input. It belongs to the loop's goroutine,
// which must block only in a function that it passes to Call.
type Round struct {
	Loop *Loop
	// Since is a time, on the Set's clock, before which none of the round's input had arrived.
	Since time.Duration

	senders []Sender
	calls   []call
	next    int     // calls[:next] have begun
	runner  *runner // nil if no loop runs the round
}

// Defer lets a socket send its frames at the end of the round.
func (r *Round) Defer(s Sender) { r.senders = append(r.senders, s) }

// Call runs a function at the end of the round. The function may block on the disk, and then runs or
// continues on a goroutine of its own. It must not use the Round.
func (r *Round) Call(d *Disk, run func()) { r.calls = append(r.calls, call{d, run}) }

// End starts the collected work, and begins the next round. Frames go first, because remote disks
// take longest.
func (r *Round) End() {
	for _, s := range r.senders {
		s.Send()
	}
	for r.next < len(r.calls) {
		c := r.calls[r.next]
		if r.next++; r.runner == nil || !r.runner.call(c) {
			go c.run()
		}
	}
	clear(r.senders)
	clear(r.calls)
	r.senders, r.calls, r.next = r.senders[:0], r.calls[:0], 0
}

// call runs a call on the loop's goroutine. If it returns false, it had no effect.
func (r *runner) call(c call) bool {
	clock := r.loop.set.Clock
	began := clock()
	if began < time.Duration(c.disk.avoidedUntil.Load()) {
		return false
	}
	wait := r.relief.Begin(r.replace)
	c.run()
	r.replaced = r.relief.End(wait)
	if now := clock(); now-began > quickCall || r.replaced {
		c.disk.avoidedUntil.Store(int64(now + min(penalty*(now-began), maxPenalty)))
	}
	return true
}

// handOver continues the loop on a new goroutine, while the runner is blocked in a call.
func (r *runner) handOver() {
	in := &r.round
	in.calls[in.next-1].disk.avoidedUntil.Store(math.MaxInt64)
	for ; in.next < len(in.calls); in.next++ {
		go in.calls[in.next].run()
	}
	r.polledAt = in.Since // the members that had no turn may have input of that age
	go r.poller.run()
}
