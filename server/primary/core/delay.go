package core

import "slices"

// A replica that is not required delays no request by more than two seconds. This file finds the
// replicas that would, and pause.go pauses them. See "Replicas that are not required" in
// server/primary/LOAD.md.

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
