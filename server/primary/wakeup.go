package primary

import "github.com/gabion-storage/gabion/server/primary/core"

// A volume that was quiet needs admission for its first request. Otherwise a request to each of a
// thousand volumes makes several thousand goroutines runnable at once, and Raft's heartbeats wait
// behind them. Busy volumes never queue.

const (
	maxWaking      = 32 // volumes between their first request and its answer
	wakeStallTicks = 5  // 1 s without such an answer admits all volumes
)

// wakeup is a volume's slot in the manager's queue. The volume's mu guards it.
type wakeup struct {
	held     bool
	requests int64 // Core.Requests and Core.Ticks when the slot was taken
	ticks    int
}

// beginWakeup takes a slot if the core needs one, or pauses the core until one is free; mu is held.
func (v *volume) beginWakeup() {
	c := v.core
	if v.wakeup.held || !c.WakesUp() {
		return
	}
	select {
	case v.m.waking.slots <- struct{}{}:
		v.admitted(true)
	default:
		c.Pause()
		v.work.Go(v.awaitWakeup)
	}
}

func (v *volume) awaitWakeup() {
	held := v.m.waking.enter(v.ctx)
	v.event(func(c *core.Core) {
		v.admitted(held)
		c.Resume()
	})
}

func (v *volume) admitted(held bool) {
	c := v.core
	c.WakeupAdmitted()
	v.wakeup = wakeup{held, c.Requests(), c.Ticks()}
}

// endWakeup frees the slot at the first answer, when the request is parked, or after 2 s.
// mu is held.
func (v *volume) endWakeup() {
	c, w := v.core, &v.wakeup
	switch {
	case !w.held:
		return
	case c.Requests() != w.requests:
		v.m.waking.progress()
	case c.Over() == nil && c.Ticks()-w.ticks < core.LateTicks && !c.Stuck():
		return
	}
	w.held = false
	<-v.m.waking.slots
}
