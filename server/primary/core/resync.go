package core

import (
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// resync is the progress of a replica that is catching up. It is not persisted: after an
// interruption the replica is still out, and dirty bits still cover the data that it lacks.
type resync struct {
	phase     resyncPhase
	after     block.Sequence      // the last mutation that was not sent to it
	dirtyBits []block.ExtentMarks // regions to compare, starting at next
	next      int
	// exact means that the write set decides what is compared. The replica's dirty bits then only show
	// where a crash has left checksums uncertain.
	exact     bool
	uncertain []block.ExtentMarks
	survey    *survey // of the latest extent group that had one
	lookahead lookahead
	hold      Hold
	released  bool // by hold
	// Repairs in progress, regions in total, regions started, and bytes copied.
	running, total, done int
	copied               int64
	// noRoom means that a region did not fit. The attempt goes on before it fails, because later
	// regions may have been trimmed, and copying those frees space.
	noRoom bool
}

type resyncPhase uint8

const (
	resyncRestoring resyncPhase = iota // missing extents are recreated as dirty
	resyncDraining                     // older mutations are finishing
	resyncReading                      // dirty bits are being read
	resyncComparing
	resyncSyncing // all data is copied; the final sync runs
	resyncDone    // ready to be marked in
)

var (
	errNoSource    = errors.New("no in-sync replica can supply the missing data")
	errOtherSource = errors.New("the source replica restarted")
)

// The delay after a failed attempt grows, because each attempt compares all dirty regions again.
const (
	resyncBackoff       = time.Second
	maxBackoffDoublings = 5 // limit on the doublings of a delay
)

// resyncFailed records why an attempt failed and when the next may start.
func (c *Core) resyncFailed(cp *Copy, err error) {
	if errors.Is(err, errMissedAllocation) {
		return
	}
	if errors.Is(err, block.ErrNoSpace) && cp.host == nil {
		cp.room.ranOut(c.clock.tick)
		return
	}
	cp.seal.notBefore, cp.lastFailure = c.clock.tick+resyncBackoff<<min(cp.attempts, maxBackoffDoublings), err.Error()
	cp.attempts++
}

// sources lists the live in-sync replicas that share extent groups with rep. ok reports whether they
// cover all of its groups.
func (c *Core) sources(cp *Copy) (list []*Copy, ok bool) {
	for _, o := range c.replicas {
		if o != cp && o.inSync() && o.state == replicaLive && c.runs.share(cp, o) {
			list = append(list, o)
		}
	}
	return list, c.runs.coveredElsewhere(cp, isComplete)
}

// startResync starts a resync if every extent group of the replica has a source.
func (c *Core) startResync(cp *Copy) {
	if cp.waitsForRoom() && !cp.room.expected(c.clock.tick) {
		return
	}
	if !c.runs.coveredElsewhere(cp, isComplete) || !c.serving || cp.resync != nil || !c.layouts.knowsRemovals(cp) {
		return
	}
	cp.resync, cp.room.lacking = new(resync), false
	if len(cp.seal.Lost) == 0 && !cp.rolledBack() {
		c.mirror(cp)
		return
	}
	cp.restore = call{running: true, life: cp.life}
	cp.busy++
	runs := c.runsToRestore(cp)
	cp.restored = slices.Compact(slices.Sorted(slices.Values(slices.Concat(cp.restored, runs))))
	c.act(RestoreRuns{Copy: cp, Runs: runs})
}

// groupsToRestore lists the extent groups in which a replica lacks data that dirty bits do not cover.
func (c *Core) runsToRestore(cp *Copy) (runs []block.RunIndex) {
	if cp.rolledBack() {
		return c.runs.allocatedOn(cp)
	}
	for _, x := range cp.seal.Lost {
		if n := len(runs); n == 0 || runs[n-1] != x.RunOf() {
			runs = append(runs, x.RunOf())
		}
	}
	return runs
}

// Restored takes the result of RestoreRuns.
func (c *Core) Restored(cp *Copy, err error) {
	if c.answered(cp, &cp.restore, "restore", err) {
		cp.seal.Lost = nil
		c.mirror(cp)
	} else if cp.resync != nil { // the disk is full; retry later
		c.lose(cp, fmt.Errorf("restore: %w", err))
	}
}

// mirror makes the replica receive every mutation that starts from now on.
func (c *Core) mirror(cp *Copy) {
	cp.state, cp.stamp.rejected = replicaResyncing, false
	cp.resync.phase, cp.resync.after = resyncDraining, c.sequence
}

// advanceResyncs advances every resync.
func (c *Core) advanceResyncs() {
	for _, cp := range c.replicas {
		if cp.state != replicaResyncing {
			continue
		}
		j := cp.resync
		switch j.phase {
		case resyncDraining:
			// Wait for older writes, which may set their dirty bits only just before they land.
			if of, ok := c.sources(cp); ok && !c.mutatingUpTo(j.after) {
				c.findRegions(cp, of)
			}
		case resyncComparing:
			c.compareAhead(cp)
		}
	}
}

// findRegions lists the regions that a resync compares, or asks for the dirty bits that it needs.
func (c *Core) findRegions(cp *Copy, sources []*Copy) {
	j := cp.resync
	// The write set cannot replace a snapshot's dirty bits, which its disk may set on its own.
	j.phase, j.exact = resyncReading, cp.host == nil && c.expiry.writes.known() && !c.info.Snapshot
	switch {
	case cp.host != nil:
		c.resyncRegions(cp, c.allRegions())
		c.compareAhead(cp)
	case j.exact:
		j.dirtyBits = c.expiry.writes.writtenRegions(c.geometry, cp.restored)
		c.readDirtyBits(cp, []*Copy{cp})
	default:
		c.readDirtyBits(cp, append(sources, cp))
	}
}

// resyncMarked takes the dirty bits that findRegions has asked for.
func (c *Core) resyncMarked(cp *Copy, dirtyBits []block.ExtentMarks) {
	j := cp.resync
	if cp.state != replicaResyncing || j.phase != resyncReading {
		return
	}
	if j.exact && cp.suspect() {
		j.uncertain = slices.DeleteFunc(dirtyBits, func(m block.ExtentMarks) bool { return cp.wasRestored(m.Extent.RunOf()) })
	}
	if j.exact {
		dirtyBits = j.dirtyBits
	}
	c.resyncRegions(cp, dirtyBits)
}

func (cp *Copy) wasRestored(run block.RunIndex) bool {
	_, found := slices.BinarySearch(cp.restored, run)
	return found
}

// mutatingUpTo reports whether a mutation with a sequence number up to upto is in flight.
func (c *Core) mutatingUpTo(upto block.Sequence) bool {
	for _, s := range []opState{opRunning, opRepairing} {
		op := c.lists[s].head
		for op != nil && op.first == 0 { // a read
			op = op.next
		}
		if op != nil && op.first <= upto {
			return true
		}
	}
	return false
}

// resyncRegions sets the regions that a resync must compare.
func (c *Core) resyncRegions(cp *Copy, dirtyBits []block.ExtentMarks) {
	j := cp.resync
	j.phase = resyncComparing
	j.dirtyBits = slices.DeleteFunc(dirtyBits, func(m block.ExtentMarks) bool {
		set := c.runs.at(m.Extent.RunOf())
		return set < firstSet || !slices.Contains(c.runs.set(set).replicas, cp)
	})
	for _, m := range j.dirtyBits {
		j.total += bits.OnesCount64(m.Regions)
	}
}

// compareAhead keeps several repairs running. After the last one it starts the final
// sync, and from then on every acknowledgement requires the replica.
func (c *Core) compareAhead(cp *Copy) {
	if c.resyncHeld(cp) {
		return
	}
	j := cp.resync
	for j.next < len(j.dirtyBits) && j.running < j.lookahead.steps() {
		if !c.skipHoles(cp) {
			return
		}
		m := &j.dirtyBits[j.next]
		if m.Regions == 0 {
			j.next++
			continue
		}
		some := c.regionBatch(m.Regions)
		m.Regions &^= some
		j.done += bits.OnesCount64(some)
		off, length := c.regionRange(m.Extent, some)
		if length <= 0 {
			continue
		}
		j.running++
		step := resyncRepair(off, length, cp, c.leavingFor(cp))
		if j.exact && !cp.wasRestored(m.Extent.RunOf()) {
			step.selected, step.selectedFrom = c.expiry.writes.writtenBlocks(off, length), off
		}
		c.startStep(step.following(j.survey))
	}
	switch {
	case j.next < len(j.dirtyBits) || j.running > 0:
	case j.noRoom:
		c.lose(cp, errFull)
	case c.leavingNote(j.survey):
	case cp.size >= c.wantedSize: // a required replica must be large enough for every write
		j.phase, cp.commitPending = resyncSyncing, true
		c.startSync(cp)
	}
}

func (j *resync) compared(copied int64) {
	j.running--
	j.copied += copied
}

func (c *Core) resyncSynced(cp *Copy) {
	if cp.resync.phase == resyncSyncing {
		cp.resync.phase = resyncDone
		c.stamps.need(c, cp)
	}
}

// markInCommand returns the command that marks a resynced replica in, commits a migration, or confirms
// that a replica has deleted the extent groups that migrated off it. It returns nil if none is due.
func (c *Core) joinCommand() Command {
	for _, cp := range c.replicas {
		whole := cp.state == replicaResyncing && cp.resync.phase == resyncDone && cp.size >= c.wantedSize &&
			!c.allocation.without(cp) && c.layouts.announced(c, cp)
		switch {
		case !cp.stamped():
		case whole && cp.host != nil:
			return c.migrationCommand()
		case (whole || cp.state == replicaLive && c.cleanupUnconfirmed(cp)) && cp.cleanedUp():
			return Join{Membership{Disk: cp.Disk, In: true, Incarnation: cp.seal.Incarnation, Admitted: c.generation, Stamp: cp.stamp.stored}}
		}
	}
	return nil
}

// restartResyncs aborts the resyncs that relied on a source which has since restarted.
func (c *Core) restartResyncs(source *Copy) {
	for _, cp := range c.replicas {
		if cp.resync != nil && c.runs.share(cp, source) {
			c.lose(cp, errOtherSource)
		}
	}
}

// clearCommitPending unblocks the requests that waited for a replica which was lost while its MarkIn
// or MoveExtentGroup was pending, now that the command has failed.
func (c *Core) clearCommitPending(cp *Copy) {
	if cp.state != replicaResyncing {
		cp.commitPending = false
		c.wake(opBlocked)
	}
}

// markedIn applies a committed MarkIn. The replica may have become unreachable meanwhile.
func (c *Core) markedIn(m Membership) {
	cp := c.replicaOn(m.Disk)
	was := cp.inSync()
	if cp.record(m); was { // the MarkIn only confirmed a cleanup
		cp.commitPending = false
		return
	}
	clear(c.damage.unreadable)
	cp.refusal.expires = 0 // advice to mark it out predates the resync
	copied := int64(0)
	if cp.resync != nil {
		copied = cp.resync.copied
		c.scrub.noteUncertain(c, cp.resync.uncertain)
	}
	cp.restored = nil
	cp.resync, cp.commitPending, cp.reconciled, cp.attempts, cp.lastFailure = nil, false, c.reconciliation.number, 0, ""
	if cp.state == replicaResyncing {
		c.report(EventMemberJoined, cp.Disk, "the replica on disk %s is in sync again; %d bytes were copied", cp.Disk, copied)
		c.live(cp)
	}
}
