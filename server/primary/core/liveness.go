package core

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// The one rule for failure: a replica is given up only if it has work and makes no progress, for
// longer than the replicas that would stay. See "Slow or dead" in server/primary/LOAD.md. Durations
// count ticks instead of time, so a primary that was itself stalled does not blame its replicas.

// How long a replica may stand still, by the work that waits for it.
const (
	LateTicks = 10 // 2 s: a remote read, or a mutation or record that another replica has completed
	stepTicks = 50 // 10 s: a seal or a step
	LongTicks = 75 // 15 s: a sync or any other call
	never     = math.MaxInt / 2
)

const (
	queuedTicks = 4  // more than 600 ms: an answer of this age comes from a queue, not from a cache
	pauseTicks  = 5  // 1 s: a shorter standstill does not excuse other replicas
	graceTicks  = 15 // 3 s: how long a standstill excuses them after it has ended

	// Progress does not cover a request that the disk has lost. It counts as lost when one of its
	// kind that started 30 s later has been answered. Any work does after 10 minutes.
	overtakenTicks = 150
	lostTicks      = 3000
)

// watchdog applies that rule at each Tick.
type watchdog struct {
	hung bool // a local disk was unresponsive at the last Tick
}

// liveness is what the primary knows of a replica's progress.
type liveness struct {
	advanced int             // tick of its last progress
	lostAt   int             // tick at which the standstill began that it was last lost in
	gone     bool            // since then, a seal has got no answer from its server
	answered [queueKinds]int // start tick of the newest answered request of each kind
	steps    []int           // start ticks of the driver's steps
	probe    int             // ticks for which its disk's probe has stood still
	slowest  peak            // of its work, with or without progress

	still   int // ticks for which it has had work and made no progress
	overdue int // by how many ticks that exceeds what its work allows; negative if it does not
	// ended has the lengths of the recent standstills, by the tick that found them ended.
	ended [graceTicks - 1]int32
}

// endedPause returns its longest recent standstill that has ended, or 0 if that was short.
func (l *liveness) endedPause() int { return asPause(int(slices.Max(l.ended[:]))) }

// pause is like endedPause, but includes the current standstill.
func (l *liveness) pause() int { return max(l.endedPause(), asPause(l.still)) }

func asPause(still int) int {
	if still < pauseTicks {
		return 0
	}
	return still
}

// Congested says, before a Tick, that a replica's disk or link has worked off part of a backlog.
func (c *Core) Congested(rep *Replica) { rep.liveness.advanced = c.ticks }

// StandsStill says, before a Tick, for how long a local disk has completed no write although its
// probe waits. An idle volume has no other evidence that its disks are all equally slow.
func (c *Core) StandsStill(rep *Replica, d time.Duration) { rep.liveness.probe = int(d / TickEvery) }

// BeginStep reports a call to a replica that the driver makes for an action, such as a part of a
// repair. The driver passes the result to EndStep when the call returns.
func (c *Core) BeginStep(rep *Replica) (began int) {
	rep.liveness.steps = append(rep.liveness.steps, c.ticks)
	return c.ticks
}

// EndStep reports the end of a call that BeginStep announced.
func (c *Core) EndStep(rep *Replica, began int) {
	l := &rep.liveness
	i := slices.Index(l.steps, began)
	l.steps = slices.Delete(l.steps, i, i+1)
}

// MayDelay reports whether requests can come to wait for the replica's disk.
func (rep *Replica) MayDelay() bool { return rep.busy > 0 || rep.state > replicaSealed }

// noteAnswer draws the conclusions from a successful IO.
func (c *Core) noteAnswer(io *IO) {
	rep, _ := io.owner()
	l, op := &rep.liveness, io.op
	l.answered[op.kind] = max(l.answered[op.kind], op.startTick)
	if c.ticks-op.startTick >= queuedTicks {
		l.advanced = c.ticks
	}
}

// check gives up the replicas that have failed. It closes a remote one's link. I/O to a
// local disk cannot be cancelled, so that sets VolumeStatus.Hung, which asks for another primary.
func (w *watchdog) check(c *Core) {
	w.measureStandstills(c)
	var failed []*Replica
	for _, rep := range c.replicas {
		if late := rep.liveness.overdue; late >= 0 && w.outpaced(c, rep, late) {
			failed = append(failed, rep)
		}
	}
	w.hung = false
	for _, rep := range failed {
		switch {
		case rep.state == replicaSealing && !rep.seal.aborted:
			rep.seal.aborted = true
			c.act(AbortSeal{Replica: rep, Reason: errLate})
		case rep.local, rep.state == replicaSealing: // only a seal on a local disk outlasts its abort
			w.hung = true
		case rep.host != nil: // only closing the host's link cancels a guest's calls
			c.lose(rep.host, errLate)
		default:
			c.lose(rep, errLate)
		}
	}
}

var errLate = fmt.Errorf("%w: the replica timed out", block.ErrUnavailable)

// measureStandstills ages all outstanding work by one tick.
func (w *watchdog) measureStandstills(c *Core) {
	now := c.ticks % len(liveness{}.ended)
	for _, rep := range c.replicas {
		l := &rep.liveness
		l.ended[now] = int32(l.still)
		l.still, l.overdue, l.probe = l.probe, -1, 0
		w.ageCalls(c, rep)
	}
	for op := c.lists[opRunning].head; op != nil; op = op.next {
		w.ageRequest(c, op)
	}
	for _, rep := range c.replicas {
		if l := &rep.liveness; l.still >= int(l.ended[now]) { // it continues
			l.ended[now] = 0
		}
	}
}

// awaits notes work that has waited for a replica for age ticks.
func (w *watchdog) awaits(c *Core, rep *Replica, age, ticks int, lost bool) {
	l, still := &rep.liveness, age
	l.slowest.note(age, c.ticks)
	if !lost && age < lostTicks {
		still = min(age, c.ticks-l.advanced)
	}
	l.still, l.overdue = max(l.still, still), max(l.overdue, still-ticks)
}

func (w *watchdog) ageRequest(c *Core, op *Op) {
	for i := range op.IOs {
		io := &op.IOs[i]
		if io.answered || io.Replica == nil {
			continue
		}
		rep, _ := io.owner()
		age, ticks := c.ticks-op.startTick, never
		// A discard takes time for each fragment that it frees, so later ones may finish first.
		lost := age >= lostTicks || op.kind != discards && rep.liveness.answered[op.kind]-op.startTick >= overtakenTicks
		// A local read that is only slow does not show that any other replica is faster. The probe
		// judges its disk.
		if io.Op == block.OpRead && (io.remote || lost) || op.doneAt(io.Offset) {
			ticks = LateTicks
		}
		w.awaits(c, rep, age, ticks, lost)
	}
}

// doneAt reports whether any replica has completed the stretch at off. It must not read Err of an
// unanswered IO, which the driver may be writing.
func (op *Op) doneAt(off int64) bool {
	for i := range op.IOs {
		if io := &op.IOs[i]; io.answered && io.Err == nil && io.Offset == off {
			return true
		}
	}
	return false
}

func (w *watchdog) ageCalls(c *Core, rep *Replica) {
	for _, k := range rep.calls() {
		if !k.running {
			k.ticks = 0
			continue
		}
		k.ticks++
		ticks := LongTicks
		if k == &rep.layout.call && c.layouts.lags(c, rep) {
			ticks = LateTicks
		}
		w.awaits(c, rep, k.ticks, ticks, false)
	}
	if steps := rep.liveness.steps; len(steps) > 0 {
		w.awaits(c, rep, c.ticks-steps[0], stepTicks, false)
	}
	if rep.mayReturn() {
		w.awaits(c, rep, c.ticks-rep.liveness.lostAt, never, false)
	}
	if rep.state == replicaSealing && !rep.seal.queued {
		w.awaits(c, rep, c.ticks-rep.seal.tick, stepTicks, false)
	}
}

// outpaced reports whether replicas that have lately stood still for at most so many ticks hold all
// of a replica's data. It is also true if the replica has no substitute to compare it with. It is
// false while one that would stay is known to be slower, because requests would wait for that one.
func (w *watchdog) outpaced(c *Core, rep *Replica, ticks int) bool {
	reachable := func(o *Replica) bool { return o.state != replicaUnreachable && o.problem == "" }
	if !c.groups.coveredElsewhere(rep, reachable) {
		return true
	}
	slower := func(o *Replica) bool {
		return o != rep && o.inSync() && reachable(o) && o.liveness.endedPause() > ticks
	}
	return c.groups.coveredElsewhere(rep, func(o *Replica) bool { return reachable(o) && o.liveness.pause() <= ticks }) &&
		!c.groups.some(func(replicas []*Replica) bool {
			return slices.Contains(replicas, rep) && slices.ContainsFunc(replicas, slower)
		})
}

// lags reports whether a replica has lately stood still, or worked off a backlog.
func (c *Core) lags(rep *Replica) bool {
	l := &rep.liveness
	return l.pause() > 0 || l.advanced > 0 && c.ticks-l.advanced < graceTicks
}

// mayReturn reports whether an in-sync replica is out of service although its server answers. Its
// standstill then continues.
func (rep *Replica) mayReturn() bool {
	return rep.inSync() && rep.state <= replicaSealing && !rep.liveness.gone
}

// spares reports whether such a replica is not yet marked out, because the others stand still too.
func (w *watchdog) spares(c *Core, rep *Replica) bool {
	return rep.mayReturn() && !w.outpaced(c, rep, max(rep.liveness.still-LateTicks, 0))
}

// refusedError is the error of a server that is alive, but cannot use a disk now.
type refusedError interface {
	error
	Refused()
}

// noteFailedSeal records whether the replica's server has answered.
func (l *liveness) noteFailedSeal(err error) {
	var refused refusedError
	l.gone = !errors.As(err, &refused)
}

// returning reports whether a replica that is out of service has been reached again.
func (c *Core) returning(rep *Replica) bool {
	return rep.state == replicaAdmitted || rep.state == replicaSealing && rep.liveness.advanced > rep.seal.tick
}
