package core

import (
	"math/bits"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// reconciliation repairs differences that unacknowledged writes left between in-sync replicas. Each
// replica is reconciled after a takeover. Every region that may differ is dirty on at least one
// replica. It is repaired before a request touches it, or else in the background.
type reconciliation struct {
	number  int                          // of the latest reconciliation, from 1
	due     bool                         // a replica needs reconciliation
	reading bool                         // dirty bits are being read
	regions map[block.ExtentIndex]uint64 // dirty regions whose repair has not started
	order   []block.ExtentIndex          // the keys of regions, starting at next
	next    int
	running int // repairs in progress
}

const ReconcileAhead = 4 // limit on concurrent background repairs

// finished reports whether the live in-sync replicas have been reconciled. A reconciliation that is
// due may not have started, because it waits for replicas that are being admitted.
func (e *reconciliation) finished() bool {
	return !e.due && !e.reading && len(e.regions) == 0 && e.running == 0
}

// awaitsReconciliation reports whether an in-sync replica may differ from the others in regions
// that are not known yet. The next primary may choose its content, so reads wait, whichever replica
// would serve them. They do not wait if the set has a stranded replica, which may differ anyway.
func (set *replicaSet) awaitsReconciliation() bool {
	unreconciled := func(rep *Replica) bool { return rep.inSync() && rep.reconciled == 0 }
	return slices.ContainsFunc(set.replicas, unreconciled) && !set.hasStranded()
}

// advance reads the dirty bits once no replica is still being admitted. It then lets
// the volume serve, and starts background repairs.
func (e *reconciliation) advance(c *Core) {
	if !c.takeover.committed || e.reading {
		return
	}
	if (e.due || !c.serving) && !c.admitting() {
		all, needed := e.participants(c)
		if needed && (len(all) > 1 || all[0].suspect()) {
			e.reading = true
			c.readDirtyBits(nil, all)
			return
		}
		e.markReconciled(c, all)
		e.due, c.serving = false, true
	}
	// After a handover, the next primary continues.
	for c.handover == handoverNone && e.next < len(e.order) && e.running < ReconcileAhead {
		x := e.order[e.next]
		if left := e.regions[x]; left == 0 {
			e.next++
		} else {
			e.repairRegions(c, x, c.regionBatch(left))
		}
	}
}

// participants lists the live in-sync replicas that share extent groups with others or have uncertain
// checksums, and reports whether any of them is not yet reconciled.
func (e *reconciliation) participants(c *Core) (all []*Replica, needed bool) {
	for _, rep := range c.replicas {
		switch {
		case !rep.inSync() || rep.state != replicaLive:
		case c.shares(rep) || rep.suspect():
			all = append(all, rep)
			needed = needed || rep.reconciled == 0
		case rep.reconciled == 0:
			e.markReconciled(c, []*Replica{rep})
		}
	}
	return all, needed
}

// markReconciled makes replicas readable. The regions where they may differ are known, and are
// repaired before they are read.
func (e *reconciliation) markReconciled(c *Core, replicas []*Replica) {
	e.number = max(e.number, 1)
	for _, rep := range replicas {
		if rep.state == replicaLive && rep.reconciled == 0 {
			rep.reconciled = e.number
			e.postpone(c, rep, replicas)
			c.wake(opBlocked)
		}
	}
}

// postpone schedules the reconciliation of replicas that share extent groups with rep but are absent
// from the current one.
func (e *reconciliation) postpone(c *Core, rep *Replica, present []*Replica) {
	for _, o := range c.replicas {
		if o.inSync() && !slices.Contains(present, o) && c.groups.share(rep, o) {
			o.reconciled = 0
		}
	}
}

func (c *Core) readDirtyBits(resyncing *Replica, of []*Replica) {
	c.actOn(ReadDirtyBits{For: resyncing, Of: of}, of...)
}

// DirtyBitsRead takes the result of ReadDirtyBits: the union of the dirty bits in order of extent, or an error
// and the replica that caused it.
func (c *Core) DirtyBitsRead(a ReadDirtyBits, dirtyBits []block.DirtyExtent, of *Replica, err error) {
	c.actionEnded(a.Of...)
	if a.For == nil {
		c.reconciliation.reading = false
	}
	switch {
	case c.over != nil:
		c.diverged = true // these regions will not be repaired here
	case err != nil:
		c.callFailed(of, err)
		if j := a.For; j != nil && j.state == replicaResyncing {
			j.resync.phase = resyncDraining // read them again
		}
	case a.For != nil:
		c.resyncDirtyBitsRead(a.For, dirtyBits)
	default:
		c.reconciliation.begin(c, a.Of, dirtyBits)
	}
}

func (e *reconciliation) begin(c *Core, of []*Replica, dirtyBits []block.DirtyExtent) {
	e.number++
	// The dirty bits of all replicas cover every abandoned repair.
	c.diverged = c.diverged && slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.holdsData() && !slices.Contains(of, rep) })
	e.markReconciled(c, of)
	if e.regions == nil {
		e.regions = make(map[block.ExtentIndex]uint64)
	}
	e.order = slices.Delete(e.order, 0, e.next)
	e.next = 0
	for _, m := range dirtyBits {
		if m.Regions != 0 {
			e.regions[m.Extent] |= m.Regions
			e.order = append(e.order, m.Extent)
		}
	}
	// As for new requests, the ranges of requests that are already waiting are repaired first.
	for _, a := range c.sessions.attachments {
		for _, cn := range a.conns {
			for op := cn.firstOp; op != nil; op = op.nextConn {
				e.repairFirst(c, op.Req.Offset, op.Req.Length)
			}
		}
	}
	c.overtake()
}

// repairFirst starts the outstanding repairs in a range, ahead of a request to it.
func (e *reconciliation) repairFirst(c *Core, off, length int64) {
	if length <= 0 {
		return
	}
	g := c.geometry
	for x := g.Extent(off); x <= g.Extent(off+length-1); x++ {
		if left := e.regions[x] & g.Regions(x, off, length); left != 0 {
			e.repairRegions(c, x, left)
		}
	}
}

// repairRegions starts repairs for the given regions of an extent.
func (e *reconciliation) repairRegions(c *Core, x block.ExtentIndex, regions uint64) {
	if e.regions[x] &^= regions; e.regions[x] == 0 {
		delete(e.regions, x)
	}
	for regions != 0 {
		some := c.regionBatch(regions)
		regions &^= some
		if off, length := c.regionRange(x, some); length > 0 {
			e.running++
			c.startRepair(reconcileRepair(off, length))
		}
	}
}

// regionBatch returns the first consecutive regions of a bitmap, as many as fit in one repair step.
func (c *Core) regionBatch(regions uint64) uint64 {
	first := bits.TrailingZeros64(regions)
	row := bits.TrailingZeros64(^(regions >> first)) // 64 if all are set
	row = min(row, int(max(1, RepairStep/c.geometry.RegionSize())))
	return regions & (^uint64(0) >> (64 - row) << first)
}

// regionRange returns the byte range of consecutive regions, clipped to the volume's size.
func (c *Core) regionRange(x block.ExtentIndex, regions uint64) (off, length int64) {
	size := c.geometry.RegionSize()
	off = int64(x)*c.geometry.ExtentSize + int64(bits.TrailingZeros64(regions))*size
	return off, min(int64(bits.OnesCount64(regions))*size, c.info.Size-off)
}

// repeat starts to reconcile the dirty regions of all live replicas.
func (e *reconciliation) repeat(c *Core) {
	all := slices.DeleteFunc(slices.Clone(c.replicas), func(rep *Replica) bool { return !rep.holdsData() || rep.state != replicaLive })
	e.reading = true
	c.readDirtyBits(nil, all)
}

// require schedules the reconciliation of an admitted replica, and of unreachable replicas
// that share extent groups with it. They may return with data that it has lost.
func (e *reconciliation) require(c *Core, rep *Replica) {
	rep.reconciled = 0
	for _, o := range c.replicas {
		if o.inSync() && o.state < replicaAdmitted && c.groups.share(o, rep) {
			o.reconciled = 0
		}
	}
}

// identical reports whether the in-sync replicas have the same content, apart from mutations that
// are in flight for the first time. Unlike ReplicasEqual, it tolerates all other requests, and the
// steps of scrubs and resyncs.
func (c *Core) identical() bool {
	return c.reconciliation.finished() && !c.diverged && !c.locks.some((*Op).differs)
}

// allInService reports whether every replica with data is in sync and live.
func (c *Core) allInService() bool {
	return !slices.ContainsFunc(c.replicas, func(rep *Replica) bool {
		return rep.recorded && rep.groups > 0 && (!rep.inSync() || rep.state != replicaLive)
	})
}
