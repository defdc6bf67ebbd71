package primary

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/clock"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// minAlarm is the shortest wait for held requests. At high limits, each alarm starts a batch.
const minAlarm = time.Millisecond

// alarm wakes the core when a request that it holds back may start. The volume's mu guards it.
type alarm struct {
	timer *time.Timer // created on first use
	set   bool
	at    time.Duration
}

// setAlarm makes the alarm ring no later than the core needs it; mu is held.
func (v *volume) setAlarm() {
	a := &v.alarm
	at, held := v.core.HeldUntil()
	if !held || a.set && a.at <= at {
		return
	}
	a.set, a.at = true, at
	wait := max(at-clock.Boot(), minAlarm)
	if a.timer == nil {
		a.timer = time.AfterFunc(wait, v.ringAlarm)
	} else {
		a.timer.Reset(wait)
	}
}

// ringAlarm starts the requests that are due. It may run after the core has ended, and then starts
// nothing.
func (v *volume) ringAlarm() {
	s := v.scratchPool.Get().(*scratch)
	v.mu.Lock()
	v.alarm.set = false
	v.pump(s)
	v.scratchPool.Put(s)
}

// announce tells a stream of new limits; the volume's mu is held.
func (d *device) announce(l block.Limits) {
	d.limits = l
	d.stream.Limit(l, d.overrun)
}

func (d *device) overrun() { d.v.event(func(c *core.Core) { c.Overrun(&d.conn) }) }

// onSharedDisk reports whether another volume has recently used the disk of a replica in service.
func onSharedDisk(rep *core.Replica) bool { return rep.ServesClients() && rep.Handle.Shared() }
