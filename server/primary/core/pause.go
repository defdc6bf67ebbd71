package core

import (
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	inflight "github.com/gabion-storage/gabion/server/primary/internal/window"
)

// A replica that is not required delays no request by more than two seconds. This file finds the
// replicas that would, and pauses them. See "Replicas that are not required" in server/primary/LOAD.md.

// delayTicks leaves one tick of the two seconds for closing the link.
const delayTicks = LateTicks - 1

// dispensable reports whether requests can come to wait for a replica that they do not need.
func (rep *Replica) dispensable() bool {
	return !rep.required() && (rep.state == replicaResyncing || rep.state == replicaSealed && rep.recorded)
}

// limitDelays adds a tick to the requests that wait for dispensable replicas, and pauses a replica
// when a request has waited too long.
func (c *Core) limitDelays() {
	for _, rep := range c.replicas {
		if rep.dispensable() && rep.busy > 0 && rep.pauseHelps() && c.countDelay(rep) >= delayTicks+c.excuse(rep) {
			c.pause(rep)
		}
	}
}

// pauseHelps is false for a guest that already takes the smallest steps beside a host that is in sync.
// The host, which is required, is then just as slow, and a pause would only interrupt its work.
func (rep *Replica) pauseHelps() bool {
	stride := rep.catchUp.stride
	return rep.host == nil || !rep.host.inSync() || stride == nil || stride.Size() > minStride
}

// countDelay returns the ticks of the request that a replica has delayed longest. A request that
// waits for a guest's host counts once a step has blocked their link for as long.
func (c *Core) countDelay(rep *Replica) (longest int) {
	step := c.oldestRepair(rep)
	var conns []*Conn
	for _, a := range c.sessions.attachments {
		conns = append(conns, a.conns...)
	}
	if c.count[opRestoring] > 0 { // those requests wait for the writes of pieces
		conns = append(conns, &c.restore.conn)
	}
	for _, cn := range conns {
		for op := cn.firstOp; op != nil; op = op.nextConn {
			if c.waitsFor(op, rep) {
				longest = max(longest, op.delay.count(c.ticks))
			} else if rep.host != nil && step > 0 && c.waitsFor(op, rep.host) {
				longest = max(longest, min(op.delay.count(c.ticks), step))
			}
		}
	}
	return longest
}

// delay counts the ticks at which a request has waited for any dispensable replica.
type delay struct{ ticks, last int }

func (d *delay) count(tick int) int {
	if d.last != tick {
		d.ticks, d.last = d.ticks+1, tick
	}
	return d.ticks
}

// excuse returns the ticks by which slow required replicas extend the limit, because all disks may be
// overloaded. A step makes two calls in a row.
func (c *Core) excuse(rep *Replica) (ticks int) {
	for _, o := range c.replicas {
		if o.required() && o != rep.host {
			ticks = max(ticks, 2*asPause(o.liveness.slowest.recent(c.ticks)))
		}
	}
	return ticks
}

// waitsFor reports whether an op waits for a replica, or in the range lock for an op that does. An op
// that other required replicas have not answered either waits for those.
func (c *Core) waitsFor(op *Op, rep *Replica) (waits bool) {
	switch op.state {
	case opRunning:
		return unansweredIOs(op, rep) > 0 && !slices.ContainsFunc(c.replicas, func(o *Replica) bool {
			return o != rep && o != rep.host && o.required() && unansweredIOs(op, o) > 0
		})
	case opRepairing:
		if target := op.repair.resyncing; target != nil {
			return target == rep
		}
		return rep.state == replicaResyncing && c.groups.holdsPartOf(rep, op.window.off, op.window.end)
	case opSyncing:
		return len(rep.sync.waiters)+len(rep.sync.next) > 0
	case opAllocating:
		return rep.host == nil && (rep.allocate.running || c.allocation.phase == allocSealing && !rep.hasLayout(1))
	case opBlocked:
		if rep.required() {
			return rep.lease.running || rep.layout.call.running
		}
		// A snapshot and the seal of a source wait for the repairs in flight.
		return c.oldestRepair(rep) > 0 && (c.cloning.pausesWrites() || slices.ContainsFunc(c.replicas, func(o *Replica) bool {
			return o.required() && o.state == replicaUnreachable && o.busy > 0
		}))
	case opQueued:
		c.locks.visit(&op.lock, func(_ *lockEntry, other *Op) { waits = waits || other.active() && c.waitsFor(other, rep) })
	}
	return waits
}

// oldestRepair returns the ticks for which a repair has waited for a replica, or 0 if none does.
func (c *Core) oldestRepair(rep *Replica) int {
	for op := c.lists[opRepairing].head; op != nil; op = op.next {
		if c.waitsFor(op, rep) {
			return c.ticks - op.startTick
		}
	}
	return 0
}

// peak is the longest wait for a replica. It is remembered for LongTicks plus twice its own length.
type peak struct{ ticks, at int }

func (p peak) recent(now int) int {
	if now-p.at > LongTicks+2*p.ticks {
		return 0
	}
	return p.ticks
}

func (p *peak) note(ticks, now int) {
	if ticks >= p.recent(now) {
		*p = peak{ticks, now}
	}
}

// A resync or migration that has delayed a request is paused. It keeps its progress, and continues in
// smaller steps. See "Pauses" in server/primary/REPLICAS.md.

const (
	// The bytes that such a copy has in flight start at minStride. At maxStride it is an ordinary copy again.
	minStride = 32 << 10
	maxStride = 4 * RepairStep
	// strideLatency is the duration of a step that is always acceptable.
	strideLatency = 400 * time.Millisecond
	// After an attempt of so many ticks, the delay before the next one starts to double afresh: 5 s.
	steadyTicks = 25
)

var errDelays = errors.New("it was paused, because it delayed requests for 2 s")

// catchUp is the part of a replica's resync or migration that outlasts a pause.
type catchUp struct {
	equal  map[block.ExtentIndex]uint64 // the regions that need no more work; never iterated
	paused bool                         // a pause has interrupted the collection of equal
	exact  bool                         // as in the attempt that has collected equal
	stride *inflight.Window             // bounds the bytes in flight after a pause, or is nil
}

// forget makes the next attempt start from the beginning.
func (k *catchUp) forget() { k.equal, k.paused = nil, false }

// add records regions in which the replica now equals its sources.
func (k *catchUp) add(x block.DirtyExtent) {
	if k.equal == nil {
		k.equal = map[block.ExtentIndex]uint64{}
	}
	k.equal[x.Extent] |= x.Regions
}

// remove takes back the regions of a range.
func (k *catchUp) remove(g block.Geometry, off, end int64) {
	for x := g.Extent(off); x <= g.Extent(end-1); x++ {
		if regions, ok := k.equal[x]; ok {
			k.equal[x] = regions &^ g.Regions(x, off, end-off)
		}
	}
}

// noteMissed records a mutation or repair that has ended, for the replicas that may have missed it.
func (c *Core) noteMissed(w window) {
	for _, rep := range c.replicas {
		if rep.catchUp.paused && (rep.state != replicaResyncing || rep.resync.phase == resyncDraining) {
			rep.catchUp.remove(c.geometry, w.off, w.end)
		}
	}
}

// pause takes a dispensable replica out of service. Only closing the link cancels a guest's calls, so
// a host that is in sync and makes progress is sealed again instead of being marked out.
func (c *Core) pause(rep *Replica) {
	stride := inflight.New(minStride, maxStride)
	stride.Accept(strideLatency + time.Duration(c.excuse(rep))*TickEvery)
	rep.catchUp.paused, rep.catchUp.stride = true, &stride
	if rep.resync == nil {
		c.resyncFailed(rep, errDelays)
	} else if c.ticks-rep.resync.began >= steadyTicks {
		rep.attempts = 0
	}
	if host := rep.host; host != nil {
		c.migration.lastFailure = errDelays.Error()
		if !host.local {
			host.seal.switching, rep = host.inSync() && rep.liveness.still < delayTicks, host
		}
	}
	c.lose(rep, errDelays)
}

// keepProgress takes a seal before the replica's state has it, and returns the extent groups to settle.
// Progress lasts as long as the disk's open instance, and a paused guest keeps its groups.
func (c *Core) keepProgress(rep *Replica, s block.Sealed) (unsettled []block.GroupIndex) {
	continuous := s.Incarnation == rep.seal.Incarnation
	if !continuous {
		rep.catchUp.forget()
	}
	if guest := rep.guest; guest != nil && guest.catchUp.paused {
		b := &c.migration.batch
		if others := slices.DeleteFunc(slices.Clone(s.Unsettled), b.has); len(others) == len(s.Unsettled)-len(b.groups) && continuous {
			return others
		}
		guest.catchUp.forget()
	}
	return s.Unsettled
}

// resumeMigration continues a paused migration after its delay. It first waits for the repairs of
// damaged sources, which the next attempt would not find again.
func (c *Core) resumeMigration() {
	to := c.migration.to
	switch why := to.host.unfitToHost(); {
	case why != "":
		c.migrationFailed(why)
	case c.clock.tick >= to.seal.notBefore && to.mayArrive() && !c.locks.some(func(op *Op) bool { return op.repair != nil && op.repair.delays != nil }):
		to.arrive()
		to.resync = new(resync)
		c.mirror(to)
	}
}

// startPiece starts a step of a resync or migration, or as much of it as the replica's stride allows.
func (c *Core) startPiece(m *repair) {
	if stride := m.resyncing.catchUp.stride; stride != nil && m.length > stride.Size() {
		m.length, m.rest = stride.Size(), m.length-stride.Size()
	}
	c.startStep(m)
}

// observe adjusts the stride to a piece that has ended.
func (k *catchUp) observe(m *repair, now time.Duration) {
	if k.stride == nil {
		return
	}
	if k.stride.Observe(inflight.Transfer{Bytes: m.length, Start: m.began, End: now, Limited: true}); k.stride.Size() == maxStride {
		k.stride = nil
	}
}

// stepsAtOnce returns how many steps a replica's resync keeps started.
func (rep *Replica) stepsAtOnce() int {
	if stride := rep.catchUp.stride; stride != nil {
		return max(1, int(stride.Size()/RepairStep))
	}
	return rep.resync.lookahead.steps()
}
