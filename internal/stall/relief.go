package stall

import (
	"sync"
	"time"
)

// reliefTime is the interval at which a waiting goroutine is checked. A timer for each wait would cost as
// much as passing the work to another goroutine.
const reliefTime = 10 * time.Millisecond

// Relief replaces a goroutine that stays blocked in a wait which is usually short. The zero value is ready
// to use.
type Relief struct {
	mu      sync.Mutex
	timer   *time.Timer
	set     bool   // the timer is running
	count   uint64 // waits that have begun
	busy    uint64 // the number of the current wait, or 0
	seen    uint64 // busy when the timer was set
	replace func() // of the current wait
}

// Begin begins a wait. If that lasts 10 to 20 ms, another goroutine calls replace, which must not block.
// Until End, replace owns the state of the waiting goroutine.
func (r *Relief) Begin(replace func()) (wait uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.count++
	r.busy, r.replace = r.count, replace
	if !r.set {
		r.watch()
	}
	return r.count
}

// End ends a wait, and reports whether replace was called.
func (r *Relief) End(wait uint64) (replaced bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if replaced = r.busy != wait; !replaced {
		r.busy = 0
	}
	return replaced
}

// watch sets the timer. Called with mu held.
func (r *Relief) watch() {
	r.set, r.seen = true, r.busy
	if r.timer == nil {
		r.timer = time.AfterFunc(reliefTime, r.check)
	} else {
		r.timer.Reset(reliefTime)
	}
}

func (r *Relief) check() {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch r.busy {
	case 0:
		r.set = false
	case r.seen:
		r.set, r.busy = false, 0
		r.replace()
	default:
		r.watch()
	}
}
