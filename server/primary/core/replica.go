package core

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

type replicaState uint8

const (
	replicaUnreachable replicaState = iota // not connected, or its open instance has ended
	replicaSealing                         // SealReplica is under way
	replicaSealed                          // sealed in this generation, but not yet in use
	replicaAdmitted                        // its incarnation is recorded; awaits its first sync
	replicaResyncing                       // marked out; receives all writes and is being repaired
	replicaLive                            // in service
)

func (s replicaState) String() string {
	return [...]string{"away", "sealing", "sealed", "admitted", "joining", "live"}[s]
}

// Replica is the primary's state for one replica: the part of the volume on one disk. The driver may
// read Handle and Tag without its lock only while an operation or a call on the replica is in
// flight.
type Replica struct {
	Disk   block.DiskID
	Handle replicaio.Replica // from the last seal; replaced only while no call is in flight
	Tag    any               // reserved for the driver, which sets it before the first Sealed

	state          replicaState
	life           uint64  // rises when the replica is lost; older results are ignored
	busy           int     // outstanding calls of all lives; must be 0 for a seal
	deferred       bool    // the next attempt waits for the retry interval
	wanted         bool    // an allocation needs this disk
	local          bool    // on a disk of this server
	reconciled     int     // number of its reconciliation; 0 if it still needs one
	attempts       int     // consecutive failed resyncs
	lastFailure    string  // why the last attempt failed
	markOutRefused bool    // a MarkOut was rejected; reset at the next retry
	resync         *resync // progress of its resync, or nil
	catchUp        catchUp
	// restored lists, in order, the extent groups in which it has lacked extents since it was last in sync.
	restored []block.GroupIndex
	// The target of a migration is a guest: a separate Replica that resyncs the migrating groups. It
	// uses the Handle of its host, the Replica that keeps serving the disk's other groups.
	guest, host *Replica
	// commitPending means that the replica has caught up and the command that marks it in may be
	// committed. Until the outcome is known, every acknowledgement requires it.
	commitPending bool

	seal      sealState
	lease     leaseState
	liveness  liveness
	sync      syncState
	migration migrationState
	refusal   refusal
	outage    outage
	room      room
	layout    keptLayout
	stamp     keptStamp
	badBlocks badBlocks

	strandedFor int              // ticks for which it could neither serve nor be marked out
	lastServed  block.Generation // in which it was last admitted, before this one

	// The replica's metadata. recorded is set once a committed command names the disk.
	recorded bool
	record   ReplicaRecord
	groups   int // committed extent groups on this disk

	size    int64             // lower bound on the image's size in bytes
	problem string            // why it is unreachable; empty before the first attempt
	failed  block.Incarnation // an incarnation that had an I/O error; never trusted again

	allocate, restore, grow, clear call
	requestedSize                  int64 // size in the last SealReplica or GrowReplica

	cleared    progress // of the last ClearDirtyBits
	clearedAll bool     // the last ClearDirtyBits included the "behind" bits

	cloneFailures int // I/O errors since it last completed a snapshot or clone
}

// sealState is the last seal of a replica, and the conditions for the next.
type sealState struct {
	block.Sealed               // the result of the last seal
	tick         int           // at which the last seal began or returned
	lastLive     int           // tick at which the replica last ceased to be live
	notBefore    time.Duration // earliest time of the next seal
	queued       bool          // the seal waits for admission
	aborted      bool          // AbortSeal was sent
	outdated     bool          // the replica's extent groups changed during the seal
	fenced       bool          // sealed in this generation, which excludes older primaries
	checksums    bool          // as the last seal requested
	corrupt      bool          // the last seal failed because the replica's files are damaged
	switching    bool          // it is being sealed again only to change that, or to pause its guest
}

// call tracks one kind of call to a replica, of which at most one is in flight. Its result is
// ignored if the replica's life has changed.
type call struct {
	running bool
	life    uint64
	upto    block.Sequence // the last mutation before the call
	covers  bool
	early   bool   // a sync that follows a write; see startEarlySync
	barrier uint64 // the barrier's number when the call began
	expiry  uint64 // likewise, the number of the round of expiry
	ticks   int    // ticks since the call began
}

// calls lists the records of all kinds of call to a replica.
func (rep *Replica) calls() []*call {
	return []*call{
		&rep.allocate, &rep.restore, &rep.grow, &rep.clear, &rep.lease.call, &rep.migration.cleanup,
		&rep.stamp.call, &rep.layout.call, &rep.sync.call,
	}
}

// progress is the sequence number that an activity has reached in the replica's current life.
type progress struct {
	upto  block.Sequence
	known bool
}

func (p progress) reached(s block.Sequence) bool { return p.known && p.upto == s }

// replicaOn returns the replica on a disk, creating its state if necessary.
func (c *Core) replicaOn(disk block.DiskID) *Replica {
	for _, rep := range c.replicas {
		if rep.Disk == disk && rep.host == nil {
			return rep
		}
	}
	rep := &Replica{Disk: disk}
	c.replicas = append(c.replicas, rep)
	return rep
}

// State names the replica's state for traces. "away" means unreachable and "joining" means
// resyncing.
func (rep *Replica) State() string { return rep.state.String() }

// Local reports whether the replica is on a disk of this server.
func (rep *Replica) Local() bool { return rep.local }

// IsSealed reports whether the core has accepted the replica's seal and has not yet admitted it.
func (rep *Replica) IsSealed() bool { return rep.state == replicaSealed }

// Host returns, for the target of a migration, the replica that serves the other extent groups of the
// same disk. For any other replica it returns nil.
func (rep *Replica) Host() *Replica { return rep.host }

func (rep *Replica) setRecord(m ReplicaRecord) { rep.recorded, rep.record = true, m }

// inSync reports whether the metadata has the replica marked in.
func (rep *Replica) inSync() bool { return rep.recorded && rep.record.In }

// isComplete reports whether a replica is live and has lost no extents, so it can be a source for
// all its extent groups.
func isComplete(rep *Replica) bool { return rep.state == replicaLive && len(rep.seal.Lost) == 0 }

// holdsData reports whether the replica may hold acknowledged data.
func (rep *Replica) holdsData() bool { return rep.inSync() && rep.groups > 0 }

// required reports whether a mutation must reach the replica before it is acknowledged.
func (rep *Replica) required() bool { return rep.inSync() || rep.commitPending }

// needsFlush reports whether a FLUSH must reach the replica.
func (rep *Replica) needsFlush() bool { return rep.holdsData() || rep.commitPending }

// syncable reports whether the replica can be synced now.
func (rep *Replica) syncable() bool { return rep.state == replicaLive || rep.state == replicaResyncing }

// writable reports whether the replica receives a mutation of [off, end).
func (rep *Replica) writable(g block.Geometry, off, end int64) bool {
	return rep.state == replicaResyncing || rep.serves(g, off, end)
}

// readable reports whether [off, end) may be read from the replica. Data read from a replica that
// is not reconciled could later be undone.
func (rep *Replica) readable(g block.Geometry, off, end int64) bool {
	return rep.inSync() && rep.reconciled > 0 && rep.serves(g, off, end)
}

// serves reports whether the replica is live and has all extents of [off, end).
func (rep *Replica) serves(g block.Geometry, off, end int64) bool {
	if rep.state != replicaLive {
		return false
	}
	if len(rep.seal.Lost) == 0 {
		return true
	}
	i, _ := slices.BinarySearch(rep.seal.Lost, g.Extent(off))
	return i == len(rep.seal.Lost) || rep.seal.Lost[i] > g.Extent(end-1)
}

// advanceReplicas starts the seal, sync, growth or cleanup that each replica needs. Replicas are
// reconnected even if they are marked out or no request waits for them.
func (c *Core) advanceReplicas() {
	for _, rep := range c.replicas {
		if rep.migration.hosted && rep.state >= replicaSealed && rep.cleanedUp() && rep.guest != c.migration.to {
			rep.migration.hosted = false
		}
		switch rep.state {
		case replicaUnreachable:
			if rep.busy == 0 && !rep.deferred && c.clock.tick >= rep.seal.notBefore &&
				(rep.recorded || rep.wanted || rep.migration.hosted || rep.guest != nil && rep.guest == c.migration.to) {
				rep.state, rep.seal.outdated, rep.seal.aborted, rep.seal.tick = replicaSealing, false, false, c.ticks
				rep.busy++
				rep.requestedSize, rep.seal.checksums = c.wantedSize, c.info.Checksums
				c.act(SealReplica{Replica: rep, Volume: c.info, Chosen: rep.record.Chosen, Seal: block.Seal{
					Generation: c.generation, Admitted: rep.record.Admitted, Heir: c.leases.sameNode, Size: rep.requestedSize, Allocated: c.groups.allocatedOn(rep), Moved: c.movedOff(rep),
					Renew: rep.recorded && !rep.required() && c.groups.coveredElsewhere(rep, isComplete), Checksums: rep.seal.checksums,
					Layouts: true, Stamp: rep.stamp.stored,
				}})
			}
		case replicaSealed:
			c.advanceSealed(rep)
		case replicaAdmitted:
			c.startSync(rep)
		case replicaResyncing:
			if len(rep.sync.next) > 0 {
				c.startSync(rep)
			}
			c.startGrow(rep)
			c.startCleanup(rep)
		case replicaLive:
			if len(rep.sync.next) > 0 || rep.sync.diskChanged || rep.sync.forClone > 0 {
				c.startSync(rep)
			}
			c.startGrow(rep)
			c.startCleanup(rep)
		}
	}
}

// advanceSealed decides the next step for a sealed replica. One that was admitted in this
// generation and has not restarted since needs no new takeover.
func (c *Core) advanceSealed(rep *Replica) {
	m := &rep.record
	switch {
	case c.commands.markOutPending(rep), c.commands.markInPending(c, rep), c.commands.migrationPending(c, rep):
		// Wait for the command's outcome.
	case rep.inSync() && m.Admitted == c.generation && rep.continuous() && !rep.rolledBack():
		rep.state = replicaAdmitted
		c.startSync(rep)
	case !rep.cleanedUp(): // clean up first: Restore erases the evidence that explains leftover extent groups
		c.startCleanup(rep)
	case rep.recorded && !m.In:
		c.startResync(rep)
	case c.takeover.committed && rep.inSync() && rep.rolledBack() && !c.groups.coveredElsewhere(rep, isComplete):
		c.rejectRolledBack(rep)
	}
}

// admitting reports whether an in-sync replica is sealed but not yet live. Once the volume serves,
// a replica counts only for strandedTicks, because reads of other replicas' extent groups may be waiting.
func (c *Core) admitting() bool {
	return slices.ContainsFunc(c.replicas, func(rep *Replica) bool {
		overdue := c.serving && c.ticks-rep.seal.tick >= strandedTicks
		return rep.inSync() && (rep.state == replicaSealed || rep.state == replicaAdmitted) && !overdue
	})
}

// Sealed takes the result of SealReplica. s is valid only if err is nil. After an error, m is
// nil unless the seal was sent.
func (c *Core) Sealed(rep *Replica, m replicaio.Replica, s block.Sealed, err error) {
	c.actionEnded(rep)
	switched := rep.seal.switching
	rep.state, rep.seal.switching, rep.seal.corrupt = replicaUnreachable, false, errors.Is(err, block.ErrCorrupt)
	switch {
	case errors.Is(err, block.ErrStale):
		c.depose(err)
	case c.over != nil:
		c.closeLink(m)
	case err == nil && c.outdatedBy(rep, s):
		c.closeLink(m)
		c.end(errOutdated)
	case err == nil && s.Incarnation == rep.failed:
		c.closeLink(m)
		c.unreachable(rep, fmt.Errorf("%w: the disk has not been reopened since it failed", block.ErrIO))
	case c.postponeGrowth(rep, err): // sealed again at once, at the present size
	case err != nil:
		c.unreachable(rep, err)
	case slices.ContainsFunc(s.Unsettled, func(r block.GroupIndex) bool { return c.groups.at(r) < firstSet }):
		c.closeLink(m)
		c.unreachable(rep, fmt.Errorf("%w: the disk holds extent groups that are missing from the metadata; the metadata was probably restored from an older backup", block.ErrPrecondition))
	case rep.seal.outdated: // the seal listed outdated extent groups; repeat it
		c.closeLink(m)
	default:
		c.sessions.dropParked(c, rep)
		if rep.problem != "" && rep.Handle != nil && !rep.local && !switched {
			c.reconnects.Links++
		}
		unsettled := c.keepProgress(rep, s)
		rep.state, rep.Handle, rep.seal.Sealed, rep.seal.tick = replicaSealed, m, s, c.ticks
		rep.local, rep.seal.fenced = !m.Remote(), true
		rep.lease.end()
		rep.size, rep.problem, rep.migration.unsettled, rep.migration.since = rep.requestedSize, "", unsettled, 0
		rep.sync.quiet, rep.cleared = progress{}, progress{}
		rep.layout.due, c.layouts.behind = true, true // the record may have been lost with its image
		c.stamps.confirm(rep, s.Stamp)
		rep.stamp.rejected = rep.stamp.rejected && rep.rolledBack()
		// Sealed in this generation, it is no longer the collector's to clean up.
		rep.migration.hosted = rep.migration.hosted || !rep.recorded && len(s.Unsettled) > 0
		if rep.inSync() && len(s.Lost) > 0 {
			c.report("ExtentsLost", rep.Disk, "disk %s has no valid record for %s, starting at extent %d; requests to that data are blocked",
				rep.Disk, text.Count(len(s.Lost), "extent"), s.Lost[0])
		}
	}
}

// unreachable records a failed seal. The replica is tried again at the next retry.
func (c *Core) unreachable(rep *Replica, err error) {
	rep.deferred, rep.problem = true, err.Error()
	rep.liveness.noteFailedSeal(err)
	c.reportUnreachable(rep)
}

// lose takes a replica out of service until it is sealed and admitted again. Ops that wait for its
// syncs are examined again.
func (c *Core) lose(rep *Replica, err error) {
	if rep.state == replicaUnreachable {
		return
	}
	if rep.resync != nil {
		c.resyncFailed(rep, err)
	}
	c.scrub.loses(c, rep)
	if rep.holdsData() {
		c.expiry.phase = expiryIdle
	}
	if rep.guest != nil {
		c.lose(rep.guest, err)
	}
	if rep.state == replicaLive {
		rep.seal.lastLive = c.ticks
	}
	rep.state, rep.resync, rep.commitPending = replicaUnreachable, nil, c.commands.markInPending(c, rep)
	rep.liveness.lostAt, rep.liveness.gone = c.ticks-rep.liveness.still, false
	rep.lease.end()
	rep.life++
	rep.sync.lastEarly = 0
	if rep.host == nil { // a guest shares its host's Handle
		c.closeLink(rep.Handle)
	}
	if errors.Is(err, block.ErrIO) { // ErrCorrupt concerns only a range
		rep.failed = rep.seal.Incarnation
	}
	rep.problem = err.Error()
	c.reportUnreachable(rep)
	c.examineSyncing(rep)
	if !rep.required() { // requests no longer wait for it
		c.wake(opBlocked)
	}
}

// callFailed handles an error that concerns the whole replica instead of a range.
func (c *Core) callFailed(rep *Replica, err error) {
	if errors.Is(err, block.ErrStale) {
		c.depose(err)
		return
	}
	c.lose(rep, err)
}

// closeLink closes a Handle's link, if it has one.
func (c *Core) closeLink(m replicaio.Replica) {
	if m != nil && m.Remote() {
		c.act(HangUp{Handle: m})
	}
}

func (c *Core) live(rep *Replica) {
	rep.state = replicaLive
	c.reconciliation.due = c.reconciliation.due || rep.reconciled == 0
	c.releaseStranded()
	c.endOutage(rep)
	c.wake(opBlocked)
}

// startCall records a call in the replica's current life, and asks the driver for it.
func (c *Core) startCall(rep *Replica, k *call, a Action) {
	*k = call{running: true, life: rep.life}
	c.actOn(a, rep)
}

// actOn asks the driver for an action that keeps replicas busy until its result arrives.
func (c *Core) actOn(a Action, replicas ...*Replica) {
	for _, rep := range replicas {
		rep.busy++
	}
	c.act(a)
}

// actionEnded counts the result of an action that has no call record.
func (c *Core) actionEnded(replicas ...*Replica) {
	for _, rep := range replicas {
		rep.busy--
	}
	if c.audit != nil {
		c.audit.add(-1, replicas...)
	}
}

// answered ends a call and reports whether it succeeded in the replica's current life. A failure
// takes the replica out of service. Lack of space is the exception, unless a sync reports it.
func (c *Core) answered(rep *Replica, k *call, what string, err error) bool {
	rep.busy--
	k.running = false
	switch {
	case errors.Is(err, block.ErrStale):
		c.depose(err)
	case k.life != rep.life || c.over != nil:
	case err == nil:
		return true
	case errors.Is(err, block.ErrNoSpace) && k != &rep.sync.call:
		rep.deferred = true
		rep.refusal.refuses(err, c.clock.tick)
	case errors.Is(err, block.ErrNoSpace): // a failed sync may have dropped written data
		c.lose(rep, fmt.Errorf("%s: %w: %v", what, block.ErrIO, err))
	default:
		c.lose(rep, fmt.Errorf("%s: %w", what, err))
	}
	return false
}
