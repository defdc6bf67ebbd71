package core

import (
	"fmt"
	"math/bits"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// Core is the state machine of one volume under one grant. The driver reports events by calling its
// methods, and collects the resulting work with Take. It is not safe for concurrent use.
type Core struct {
	geometry   block.Geometry
	generation block.Generation
	follows    block.Generation // see block.Term

	info       VolumeInfo     // Version is the newest known; CacheEpoch is the one served
	wantedSize int64          // bytes, >= info.Size
	sequence   block.Sequence // of the newest mutation
	over       error          // why the core has ended; nil while it is active
	handover   handover       // progress of a handover to another server
	paused     bool           // requests wait for admission; see Pause
	serving    bool           // the first takeover is done, so sessions are accepted
	diverged   bool           // a repair was abandoned, so the replicas may differ

	// Replicas, and where the extent groups are.
	replicas  []*Replica // in order of first mention; never removed
	groups    groupTable
	migration migration
	newHold   func(to block.DiskID) Hold // nil: copies wait for no relative

	// Requests and repairs.
	locks    rangeLock
	lists    [opStates]opList
	count    [opStates]int
	mutating int   // running mutations
	timed    int   // unanswered requests that may need the current time
	free     *Op   // free list, linked through next
	granted  []*Op // scratch space for release
	reorder  bool  // a repair may be queued behind a parked op

	// The activities. A method of one takes the core if it needs more than the activity's own state.
	// The Core methods that take the results of an activity's actions stand in its file.
	sessions       sessions
	leases         leases
	throttle       throttle
	queues         queues
	flushes        flushHistory
	epochs         epochs
	commands       commands
	reads          mapReads
	takeover       takeover
	reconciliation reconciliation
	allocation     allocation
	shortage       shortage
	drops          drops
	cloning        clone
	barrier        barrier
	restore        restore
	scrub          scrubbing
	damage         damage
	layouts        layouts
	stamps         stamps
	expiry         expiry
	watchdog       watchdog
	longWait       longWait

	clock   clock
	ticks   int           // number of calls of Tick
	retryAt time.Duration // when deferred work is retried
	usedAt  time.Duration // last Tick with an attachment or background work
	idle    struct {      // when the count of answered requests last changed
		requests int64
		since    time.Duration
	}

	requests   int64 // answered
	copied     int64 // bytes copied by repairs
	reconnects Reconnects
	out        Output
	audit      *audit // nil outside tests; see invariants.go
}

// clock is what the driver has told the core about the time.
type clock struct {
	tick   time.Duration // of the last Tick; drives retries and timeouts
	exact  time.Duration // set by Now, and reset to unknown by Take; decides whether a lease is valid
	latest time.Duration // the latest time that Now or Tick reported; drives rate limits
}

const (
	// TickEvery is the interval at which the driver calls Tick. Timeouts in ticks assume it.
	TickEvery = 200 * time.Millisecond
	// RetryEvery is the interval between retries after a transient failure.
	RetryEvery = 500 * time.Millisecond
	// quietBeforeFree is the time without requests after which cached memory is freed.
	quietBeforeFree = 10 * time.Second
)

// Output is the work that a Core hands to its driver. Start and Actions are in order of decision,
// Done in order of completion.
type Output struct {
	Start   []*Op            // requests to run
	Done    []*block.Request // requests to complete, Err is set
	Actions []Action
}

// New returns the state machine for a new grant. m is the map that came with the grant, before is
// the map read before the grant was requested, and now is the time on Tick's clock.
func New(g block.Geometry, m Map, now time.Duration, before Map) *Core {
	sameNode := m.inherits(before)
	c := &Core{
		geometry: g, generation: m.Generation, follows: lastServed(&m, &before),
		info: m.Volume, wantedSize: max(m.Volume.WantedSize, m.Volume.Size),
		clock: clock{tick: now, exact: unknown, latest: now}, usedAt: now,
		groups: groupTable{shift: bits.TrailingZeros64(uint64(g.GroupSize()))},
		leases: leases{sameNode: sameNode, noStaleReaders: m.Generation == 1 || sameNode && before.Orderly, began: now},
		expiry: expiry{lastWrite: now, writes: writes{older: writeSet{unknown: true}}},
		queues: newQueues(), epochs: epochs{current: 1}, restore: restore{conn: Conn{state: connOpen, silent: true}},
	}
	for _, rec := range m.Replicas {
		rep := c.replicaOn(rec.Disk)
		rep.setRecord(rec)
		rep.lastServed, rep.stamp.witnessed = rec.Admitted, rec.Stamp
		c.stamps.confirm(rep, rec.Stamp)
	}
	for _, r := range m.ExtentGroups {
		c.commitGroup(r)
	}
	c.layouts.label = labelOf(m.Volume)
	c.layouts.changeAll()
	c.throttle.setLimits(now, m.Volume.Limits)
	c.sessions.adopt(c, m.Attachments)
	c.adoptPlan(m)
	c.cloning.wanted = m.Clones
	c.scrub.patrolAt = now + PatrolEvery
	c.scrub.adopt(c, m.Scrub)
	c.restore.adopt(c, m.Missing)
	return c
}

// Take processes the consequences of all events since the last Take and stores the resulting work
// in o. It keeps o's previous slices for reuse.
func (c *Core) Take(o *Output) {
	if c.queues.timing > 0 {
		c.queues.observe(c.clock.latest)
	}
	c.advance()
	c.throttle.countWait(c)
	if c.audit != nil {
		c.audit.check(c)
	}
	c.clock.exact = unknown
	clear(o.Start)
	clear(o.Done)
	clear(o.Actions)
	*o, c.out = c.out, Output{o.Start[:0], o.Done[:0], o.Actions[:0]}
}

// advance advances every activity that an event may have unblocked.
func (c *Core) advance() {
	for again := true; again; again = c.lists[opReady].head != nil {
		c.examineReady()
		if c.over != nil {
			return
		}
		c.switchChecksums()
		c.advanceReplicas()
		c.reconciliation.advance(c)
		c.advanceResyncs()
		c.advanceMigration()
		c.barrier.hold(c)
		c.cloning.advance(c)
		c.scrub.advance(c)
		c.restore.advance(c)
		c.letRepairsOvertake()
	}
	c.layouts.send(c)
	c.allocation.advance(c)
	c.shortage.report(c)
	c.sessions.answer(c)
	c.commands.sendDue(c)
	c.reads.sendDue(c)
}

func (c *Core) examineReady() {
	for ready := &c.lists[opReady]; ready.head != nil || c.releaseHeld(); {
		op := ready.head
		switch {
		case op.lock.held && op.lock.blockers > 0: // a repair overtook it while it was parked
			c.setState(op, opQueued)
		case op.repair != nil && c.over != nil: // left to the next primary
			c.diverged = true
			c.repaired(op)
		case c.cloning.pausesWrites() && (op.repair != nil || op.Req.Op.Mutates()) && c.over == nil:
			c.setState(op, opBlocked)
		case op.repair != nil:
			c.examineRepair(op)
		case c.handover == handoverDraining && op.conn.state == connOpen && !op.restarts:
			c.setState(op, opBlocked)
		case c.over != nil || !op.conn.accepts():
			c.finish(op, c.refusal(op.conn))
		case c.paused:
			c.setState(op, opBlocked)
		default:
			c.examine(op)
		}
	}
}

// wake schedules all ops in a state to be examined again, in the order in which they began to wait.
func (c *Core) wake(s opState) {
	for op := c.lists[s].head; op != nil; op = c.lists[s].head {
		c.setState(op, opReady)
	}
}

// Tick sets the time, like Now, and drives retries, timeouts and the clearing of dirty bits. Call
// it every 200 ms.
func (c *Core) Tick(now time.Duration) {
	c.Now(now)
	c.clock.tick = now
	c.ticks++
	c.freeIdleMemory()  // first, because it discards pending output
	c.watchdog.check(c) // also after the end, because the driver waits for requests in flight
	if c.over != nil {
		return
	}
	c.limitDelays()
	c.queues.tick(c)
	c.countStranded()
	c.countOutages()
	c.longWait.tick(c)
	c.layouts.wakeIfLate(c)
	c.shortage.failRefused(c)
	c.damage.report(c)
	c.scrub.startPatrol(c)
	c.scrub.listBadBlocks(c)
	c.stamps.tick(c)
	c.restore.tick(c)
	if c.ticks%roomPollTicks == 0 && slices.ContainsFunc(c.replicas, (*Replica).awaitsFullFlag) {
		c.reads.want()
	}
	c.expiry.tick(c)
	if now >= c.retryAt {
		c.retryAt = now + RetryEvery
		c.commands.held, c.reads.deferred, c.allocation.deferred = false, false, false
		for _, rep := range c.replicas {
			rep.deferred, rep.markOutRefused = false, false
		}
		c.wake(opSpace)
	}
	c.expiry.clearIfQuiet(c)
}

// freeIdleMemory frees the memory left by a burst of requests once the volume has been idle for a
// while.
func (c *Core) freeIdleMemory() {
	if c.requests != c.idle.requests || c.locks.entries > 0 {
		c.idle.requests, c.idle.since = c.requests, c.clock.tick
		return
	}
	if c.free != nil && c.clock.tick-c.idle.since >= quietBeforeFree {
		c.free, c.granted, c.out = nil, nil, Output{}
		c.locks = rangeLock{}
	}
}

// Changed reports that the volume's map may have changed.
func (c *Core) Changed() { c.reads.want() }

// Learn applies a map that the driver read for another reason.
func (c *Core) Learn(m Map) {
	switch {
	case c.over != nil:
	case m.Generation > c.generation:
		c.depose(fmt.Errorf("%w: generation %d was granted", block.ErrStale, m.Generation))
	case m.Generation == c.generation && m.Volume.Version >= c.info.Version:
		// A pause changes the move but not the version, so this map may be the older one.
		if m.Volume.Version == c.info.Version && len(m.Move.ExtentGroups) != len(c.migration.plan.ExtentGroups) {
			c.reads.want()
		}
		c.adopt(m)
	}
}

// DiskChanged reports that a disk failed or may be available again. A live replica on it is synced,
// which reveals whether the disk's open instance has ended.
func (c *Core) DiskChanged(disk block.DiskID) {
	for _, rep := range c.replicas {
		if rep.Disk == disk {
			rep.deferred, rep.sync.diskChanged = false, true
		}
	}
	c.allocation.deferred = false
}

// LinkLost reports that a replica's link has closed, even if no operation failed on it.
func (c *Core) LinkLost(rep *Replica, err error) {
	if c.over == nil && (rep.state == replicaLive || rep.state == replicaResyncing) {
		c.lose(rep, err)
	}
}

// ReplicasEqual reports whether the in-sync replicas are known to be identical: no reconciliation,
// repair or request is unfinished.
func (c *Core) ReplicasEqual() bool {
	return c.reconciliation.finished() && c.locks.entries == c.sessions.untouched(c) && !c.diverged
}

// Stop ends the core cleanly. It starts nothing new and closes all connections. Requests in flight
// finish and are answered; Running returns 0 when they have.
func (c *Core) Stop() {
	if c.handover == handoverNone {
		c.end(ErrStopping)
	} else {
		c.end(ErrHandedOver)
	}
}

// Generation returns the grant's generation. It is constant, so it needs no lock.
func (c *Core) Generation() block.Generation { return c.generation }

// Running returns the number of requests that are in flight or wait for a sync.
func (c *Core) Running() int { return c.count[opRunning] + c.count[opSyncing] }

// Replicas returns all replicas, in order of first mention. The caller must not modify the slice.
func (c *Core) Replicas() []*Replica { return c.replicas }

// Over returns the reason why the core has ended, or nil if it has not.
func (c *Core) Over() error { return c.over }

func (c *Core) act(a Action) { c.out.Actions = append(c.out.Actions, a) }

func (c *Core) report(kind string, disk block.DiskID, format string, args ...any) {
	c.act(Report{Event{Type: kind, Volume: c.info.ID, Disk: disk, Message: fmt.Sprintf(format, args...)}})
}

// depose ends a core whose generation was superseded. Another primary may be serving, so clients
// are disconnected at once and resend their requests there.
func (c *Core) depose(cause error) {
	if c.over == nil {
		c.report("PrimaryDeposed", block.DiskID{}, "the primary of generation %d was replaced and has stopped serving: %v", c.generation, cause)
	}
	c.end(fmt.Errorf("%w: the volume has a newer primary; reconnect", block.ErrUnavailable))
}

// end stops the core and drops every request that is not in flight. The first reason is kept.
func (c *Core) end(reason error) {
	if c.over != nil {
		return
	}
	c.over = reason
	c.damage.report(c)
	c.leases.release(c)
	c.cloning.abort(c)
	for _, rep := range c.replicas {
		c.examineSyncing(rep) // the results of syncs are ignored from now on
	}
	c.sessions.close(c, &c.restore.conn, reason)
	for _, a := range c.sessions.attachments {
		for _, cn := range slices.Clone(a.conns) {
			if c.handover == handoverNone || cn.running > 0 { // the others follow the volume
				c.sessions.close(c, cn, reason)
			}
		}
	}
	if c.handover == handoverNone { // in a handover, the driver closes the volume itself
		c.act(Retire{Reason: reason})
	}
}

// ErrStopping is the result of Over for a core that was stopped.
var ErrStopping = fmt.Errorf("%w: the server is stopping", block.ErrShutdown)
