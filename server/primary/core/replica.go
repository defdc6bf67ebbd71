package core

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/server/replica/member"
)

type replicaState uint8

const (
	replicaUnreachable replicaState = iota // not connected, or its open instance has ended
	replicaSealing                         // SealCopy is under way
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
type Copy struct {
	Disk   block.DiskID
	Member member.Replica // from the last seal; replaced only while no call is in flight
	Tag    any            // reserved for the driver, which sets it before the first Sealed

	state        replicaState
	life         uint64  // rises when the replica is lost; older results are ignored
	busy         int     // outstanding calls of all lives; must be 0 for a seal
	deferred     bool    // the next attempt waits for the retry interval
	wanted       bool    // an allocation needs this disk
	local        bool    // on a disk of this server
	reconciled   int     // number of its reconciliation; 0 if it still needs one
	attempts     int     // consecutive failed resyncs
	lastFailure  string  // why the last attempt failed
	leaveRefused bool    // a MarkOut was rejected; reset at the next retry
	resync       *resync // progress of its resync, or nil
	// restored lists, in order, the extent groups in which it has lacked extents since it was last in sync.
	restored []block.RunIndex
	// The target of a migration is a guest: a separate Replica that resyncs the one extent group. It
	// uses the Handle of its host, the Replica that keeps serving the disk's other groups.
	guest, host *Copy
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
	recorded   bool
	membership Membership
	runs       int // committed extent groups on this disk

	size    int64             // lower bound on the image's size in bytes
	problem string            // why it is unreachable; empty before the first attempt
	failed  block.Incarnation // an incarnation that had an I/O error; never trusted again

	allocate, restore, grow, clear call
	requestedSize                  int64 // size in the last SealCopy or GrowCopy

	cleared    progress // of the last ClearMarks
	clearedAll bool     // the last ClearMarks included the "behind" bits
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
	switching    bool          // it is being sealed again only to change that
}

// call tracks one kind of call to a replica, of which at most one is in flight. Its result is
// ignored if the replica's life has changed.
type call struct {
	running bool
	life    uint64
	upto    block.Sequence // the last mutation before the call
	covers  bool
	early   bool   // a sync that follows a write; see early_sync.go
	barrier uint64 // the barrier's number when the call began
	expiry  uint64 // likewise, the number of the round of expiry
	ticks   int    // ticks since the call began
}

// calls lists the records of all kinds of call to a replica.
func (cp *Copy) calls() []*call {
	return []*call{
		&cp.allocate, &cp.restore, &cp.grow, &cp.clear, &cp.lease.call, &cp.migration.cleanup,
		&cp.stamp.call, &cp.layout.call, &cp.sync.call,
	}
}

// progress is the sequence number that an activity has reached in the replica's current life.
type progress struct {
	upto  block.Sequence
	known bool
}

func (p progress) reached(s block.Sequence) bool { return p.known && p.upto == s }

// replicaOn returns the replica on a disk, creating its state if necessary.
func (c *Core) replicaOn(disk block.DiskID) *Copy {
	for _, cp := range c.replicas {
		if cp.Disk == disk && cp.host == nil {
			return cp
		}
	}
	cp := &Copy{Disk: disk}
	c.replicas = append(c.replicas, cp)
	return cp
}

// State names the replica's state for traces. "away" means unreachable and "joining" means
// resyncing.
func (cp *Copy) State() string { return cp.state.String() }

// Local reports whether the replica is on a disk of this server.
func (cp *Copy) Local() bool { return cp.local }

// IsSealed reports whether the core has accepted the replica's seal and has not yet admitted it.
func (cp *Copy) IsSealed() bool { return cp.state == replicaSealed }

// Host returns, for the target of a migration, the replica that serves the other extent groups of the
// same disk. For any other replica it returns nil.
func (cp *Copy) Host() *Copy { return cp.host }

func (cp *Copy) record(m Membership) { cp.recorded, cp.membership = true, m }

// inSync reports whether the metadata has the replica marked in.
func (cp *Copy) inSync() bool { return cp.recorded && cp.membership.In }

// isComplete reports whether a replica is live and has lost no extents, so it can be a source for
// all its extent groups.
func isComplete(cp *Copy) bool { return cp.state == replicaLive && len(cp.seal.Lost) == 0 }

// holdsData reports whether the replica may hold acknowledged data.
func (cp *Copy) holdsData() bool { return cp.inSync() && cp.runs > 0 }

// required reports whether a mutation must reach the replica before it is acknowledged.
func (cp *Copy) required() bool { return cp.inSync() || cp.commitPending }

// needsFlush reports whether a FLUSH must reach the replica.
func (cp *Copy) needsFlush() bool { return cp.holdsData() || cp.commitPending }

// syncable reports whether the replica can be synced now.
func (cp *Copy) syncable() bool { return cp.state == replicaLive || cp.state == replicaResyncing }

// writable reports whether the replica receives a mutation of [off, end).
func (cp *Copy) writable(g block.Geometry, off, end int64) bool {
	return cp.state == replicaResyncing || cp.serves(g, off, end)
}

// readable reports whether [off, end) may be read from the replica. Data read from a replica that
// is not reconciled could later be undone.
func (cp *Copy) readable(g block.Geometry, off, end int64) bool {
	return cp.inSync() && cp.reconciled > 0 && cp.serves(g, off, end)
}

// serves reports whether the replica is live and has all extents of [off, end).
func (cp *Copy) serves(g block.Geometry, off, end int64) bool {
	if cp.state != replicaLive {
		return false
	}
	if len(cp.seal.Lost) == 0 {
		return true
	}
	i, _ := slices.BinarySearch(cp.seal.Lost, g.Extent(off))
	return i == len(cp.seal.Lost) || cp.seal.Lost[i] > g.Extent(end-1)
}

// advanceReplicas starts the seal, sync, growth or cleanup that each replica needs. Replicas are
// reconnected even if they are marked out or no request waits for them.
func (c *Core) advanceReplicas() {
	for _, cp := range c.replicas {
		if cp.migration.hosted && cp.state >= replicaSealed && cp.cleanedUp() && cp.guest != c.migration.to {
			cp.migration.hosted = false
		}
		switch cp.state {
		case replicaUnreachable:
			if cp.busy == 0 && !cp.deferred && c.clock.tick >= cp.seal.notBefore &&
				(cp.recorded || cp.wanted || cp.migration.hosted || cp.guest != nil && cp.guest == c.migration.to) {
				cp.state, cp.seal.outdated, cp.seal.aborted, cp.seal.tick = replicaSealing, false, false, c.ticks
				cp.busy++
				cp.requestedSize, cp.seal.checksums = c.wantedSize, c.info.Checksums
				c.act(SealCopy{Copy: cp, Volume: c.info, Chosen: cp.membership.Chosen, Seal: block.Seal{
					Generation: c.generation, Admitted: cp.membership.Admitted, Heir: c.leases.sameNode, Size: cp.requestedSize, Born: c.runs.allocatedOn(cp), Moved: c.movedOff(cp),
					Renew: cp.recorded && !cp.required() && c.runs.coveredElsewhere(cp, isComplete), Checksums: cp.seal.checksums,
					Layouts: true, Stamp: cp.stamp.stored,
				}})
			}
		case replicaSealed:
			c.advanceSealed(cp)
		case replicaAdmitted:
			c.startSync(cp)
		case replicaResyncing:
			if len(cp.sync.next) > 0 {
				c.startSync(cp)
			}
			c.startGrow(cp)
			c.startCleanup(cp)
		case replicaLive:
			if len(cp.sync.next) > 0 || cp.sync.diskChanged || cp.sync.forClone > 0 {
				c.startSync(cp)
			}
			c.startGrow(cp)
			c.startCleanup(cp)
		}
	}
}

// advanceSealed decides the next step for a sealed replica. One that was admitted in this
// generation and has not restarted since needs no new takeover.
func (c *Core) advanceSealed(cp *Copy) {
	m := &cp.membership
	switch {
	case c.commands.leavePending(cp), c.commands.joinPending(c, cp), c.commands.migrationPending(c, cp):
		// Wait for the command's outcome.
	case cp.inSync() && m.Admitted == c.generation && cp.continuous() && !cp.rolledBack():
		cp.state = replicaAdmitted
		c.startSync(cp)
	case !cp.cleanedUp(): // clean up first: Restore erases the evidence that explains leftover extent groups
		c.startCleanup(cp)
	case cp.recorded && !m.In:
		c.startResync(cp)
	case c.takeover.committed && cp.inSync() && cp.rolledBack() && !c.runs.coveredElsewhere(cp, isComplete):
		c.rejectRolledBack(cp)
	}
}

// admitting reports whether an in-sync replica is sealed but not yet live. Once the volume serves,
// a replica counts only for strandedTicks, because reads of other replicas' extent groups may be waiting.
func (c *Core) admitting() bool {
	return slices.ContainsFunc(c.replicas, func(cp *Copy) bool {
		overdue := c.serving && c.ticks-cp.seal.tick >= strandedTicks
		return cp.inSync() && (cp.state == replicaSealed || cp.state == replicaAdmitted) && !overdue
	})
}

// Sealed takes the result of SealCopy. s is valid only if err is nil. After an error, m is
// nil unless the seal was sent.
func (c *Core) Sealed(cp *Copy, m member.Replica, s block.Sealed, err error) {
	cp.busy--
	c.audit.returned(cp)
	switched := cp.seal.switching
	cp.state, cp.seal.switching, cp.seal.corrupt = replicaUnreachable, false, errors.Is(err, block.ErrCorrupt)
	switch {
	case errors.Is(err, block.ErrStale):
		c.depose(err)
	case c.over != nil:
		c.closeLink(m)
	case err == nil && c.outdatedBy(cp, s):
		c.closeLink(m)
		c.end(errOutdated)
	case err == nil && s.Incarnation == cp.failed:
		c.closeLink(m)
		c.unreachable(cp, fmt.Errorf("%w: the disk has not been reopened since it failed", block.ErrIO))
	case c.postponeGrowth(cp, err): // sealed again at once, at the present size
	case err != nil:
		c.unreachable(cp, err)
	case slices.ContainsFunc(s.Unsettled, func(r block.RunIndex) bool { return c.runs.at(r) < firstSet }):
		c.closeLink(m)
		c.unreachable(cp, fmt.Errorf("%w: the disk holds extent groups that are missing from the metadata; the metadata was probably restored from an older backup", block.ErrPrecondition))
	case cp.seal.outdated: // the seal listed outdated extent groups; repeat it
		c.closeLink(m)
	default:
		c.sessions.dropParked(c, cp)
		if cp.problem != "" && cp.Member != nil && !cp.local && !switched {
			c.reconnects.Links++
		}
		cp.state, cp.Member, cp.seal.Sealed, cp.seal.tick = replicaSealed, m, s, c.ticks
		cp.local, cp.seal.fenced = !m.Remote(), true
		cp.lease.end()
		cp.size, cp.problem, cp.migration.unsettled, cp.migration.since = cp.requestedSize, "", s.Unsettled, 0
		cp.sync.quiet, cp.cleared = progress{}, progress{}
		cp.layout.due, c.layouts.behind = true, true // the record may have been lost with its image
		c.stamps.confirm(cp, s.Stamp)
		cp.stamp.rejected = cp.stamp.rejected && cp.rolledBack()
		// Sealed in this generation, it is no longer the collector's to clean up.
		cp.migration.hosted = cp.migration.hosted || !cp.recorded && len(s.Unsettled) > 0
		if cp.inSync() && len(s.Lost) > 0 {
			c.report("ExtentsLost", cp.Disk, "disk %s has no valid record for %s, starting at extent %d; requests to that data are blocked",
				cp.Disk, text.Count(len(s.Lost), "extent"), s.Lost[0])
		}
	}
}

// unreachable records a failed seal. The replica is tried again at the next retry.
func (c *Core) unreachable(cp *Copy, err error) {
	cp.deferred, cp.problem = true, err.Error()
	cp.liveness.noteFailedSeal(err)
	c.reportUnreachable(cp)
}

// lose takes a replica out of service until it is sealed and admitted again. Ops that wait for its
// syncs are examined again.
func (c *Core) lose(cp *Copy, err error) {
	if cp.state == replicaUnreachable {
		return
	}
	if cp.resync != nil {
		c.resyncFailed(cp, err)
	}
	c.scrub.loses(c, cp)
	if cp.holdsData() {
		c.expiry.phase = expiryIdle
	}
	if cp.guest != nil {
		c.lose(cp.guest, err)
	}
	if cp.state == replicaLive {
		cp.seal.lastLive = c.ticks
	}
	cp.state, cp.resync, cp.commitPending = replicaUnreachable, nil, c.commands.joinPending(c, cp)
	cp.liveness.lostAt, cp.liveness.gone = c.ticks-cp.liveness.still, false
	cp.lease.end()
	cp.life++
	cp.sync.lastEarly = 0
	if cp.host == nil { // a guest shares its host's Handle
		c.closeLink(cp.Member)
	}
	if errors.Is(err, block.ErrIO) { // ErrCorrupt concerns only a range
		cp.failed = cp.seal.Incarnation
	}
	cp.problem = err.Error()
	c.reportUnreachable(cp)
	c.examineSyncing(cp)
	if !cp.required() { // requests no longer wait for it
		c.wake(opBlocked)
	}
}

// callFailed handles an error that concerns the whole replica instead of a range.
func (c *Core) callFailed(cp *Copy, err error) {
	if errors.Is(err, block.ErrStale) {
		c.depose(err)
		return
	}
	c.lose(cp, err)
}

// closeLink closes a Handle's link, if it has one.
func (c *Core) closeLink(m member.Replica) {
	if m != nil && m.Remote() {
		c.act(HangUp{Member: m})
	}
}

func (c *Core) live(cp *Copy) {
	cp.state = replicaLive
	c.reconciliation.due = c.reconciliation.due || cp.reconciled == 0
	c.releaseStranded()
	c.endOutage(cp)
	c.wake(opBlocked)
}

// answered ends a call and reports whether it succeeded in the replica's current life. A failure
// takes the replica out of service. Lack of space is the exception, unless a sync reports it.
func (c *Core) answered(cp *Copy, k *call, what string, err error) bool {
	cp.busy--
	k.running = false
	switch {
	case errors.Is(err, block.ErrStale):
		c.depose(err)
	case k.life != cp.life || c.over != nil:
	case err == nil:
		return true
	case errors.Is(err, block.ErrNoSpace) && k != &cp.sync.call:
		cp.deferred = true
		cp.refusal.refuses(err, c.clock.tick)
	case errors.Is(err, block.ErrNoSpace): // a failed sync may have dropped written data
		c.lose(cp, fmt.Errorf("%s: %w: %v", what, block.ErrIO, err))
	default:
		c.lose(cp, fmt.Errorf("%s: %w", what, err))
	}
	return false
}
