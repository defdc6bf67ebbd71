package primary

import (
	"slices"
	"time"
)

// A volume that was quiet needs admission for its first request. Otherwise a request to each of a
// thousand volumes makes several thousand goroutines runnable at once, and Raft's heartbeats wait
// behind them. Busy volumes never queue.

const (
	maxWaking       = 32 // volumes between their first request and its answer
	wakeStallTicks  = 5  // 1 s without such an answer admits all volumes
	quietBeforeWake = time.Second
)

// wakeup is a volume's slot in the manager's queue. The volume's mu guards it.
type wakeup struct {
	held     bool
	requests int64 // Core.requests and Core.ticks when the slot was taken
	ticks    int
}

// wakesUp reports whether a client's request is about to end a quiet time.
func (c *Core) wakesUp() bool {
	op := c.lists[opReady].head
	return c.requests == c.idle.requests && c.now-c.idle.since >= quietBeforeWake &&
		op != nil && op.mend == nil && !c.paused && c.over == nil
}

// beginWakeup takes a slot if the core needs one, or pauses the core until one is free; mu is held.
func (v *volume) beginWakeup() {
	c := v.core
	if v.wakeup.held || !c.wakesUp() {
		return
	}
	select {
	case v.m.waking.slots <- struct{}{}:
		v.admitted(true)
	default:
		c.paused = true
		v.wg.Go(v.awaitWakeup)
	}
}

func (v *volume) awaitWakeup() {
	held := v.m.waking.enter(v.ctx)
	v.event(func(c *Core) {
		v.admitted(held)
		c.paused = false
		c.wake(opBlocked)
	})
}

func (v *volume) admitted(held bool) {
	c := v.core
	v.wakeup, c.idle.since = wakeup{held, c.requests, c.ticks}, c.now
}

// endWakeup frees the slot at the first answer, when the request is parked, or after 2 s.
// mu is held.
func (v *volume) endWakeup() {
	c, w := v.core, &v.wakeup
	switch {
	case !w.held:
		return
	case c.requests != w.requests:
		v.m.waking.progress()
	case c.over == nil && c.ticks-w.ticks < lateTicks && !c.stuck():
		return
	}
	w.held = false
	<-v.m.waking.slots
}

// stuck reports whether the volume's requests cause no work now, because they wait for space, for
// the metadata service or for a replica that cannot be marked out.
func (c *Core) stuck() bool {
	return c.Running() == 0 && (c.count[opSpace] > 0 || c.births.held || c.reads.held ||
		slices.ContainsFunc(c.copies, func(cp *Copy) bool { return cp.kept || cp.strandedFor > 0 }))
}
