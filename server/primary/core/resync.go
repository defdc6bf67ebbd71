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
	began     int                 // the tick at which it first received mutations
	dirtyBits []block.DirtyExtent // regions to compare, starting at next
	next      int
	// exact means that the write set decides what is compared. The replica's dirty bits then only show
	// where a crash has left checksums uncertain.
	exact     bool
	uncertain []block.DirtyExtent
	survey    *survey // of the latest extent group that had one
	lookahead lookahead
	hold      Hold
	released  bool // by hold
	// Repairs in progress, regions in total, regions finished, and bytes copied.
	running, total, done int
	copied               int64
	flushed              int64 // copied, when the last sync began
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

// flushAhead is the copied bytes from which a replica is synced once before it is required, so that no
// FLUSH waits for their writeback.
const flushAhead = 8 << 20

// The delay after a failed attempt grows, because each attempt compares all dirty regions again.
const (
	resyncBackoff       = time.Second
	maxBackoffDoublings = 5 // limit on the doublings of a delay
)

// resyncFailed records why an attempt failed and when the next may start.
func (c *Core) resyncFailed(rep *Replica, err error) {
	if !errors.Is(err, errDelays) {
		rep.catchUp.forget()
	}
	if errors.Is(err, errMissedAllocation) {
		return
	}
	if errors.Is(err, block.ErrNoSpace) && rep.host == nil {
		rep.room.ranOut(c.clock.tick)
		return
	}
	rep.seal.notBefore, rep.lastFailure = c.clock.tick+resyncBackoff<<min(rep.attempts, maxBackoffDoublings), err.Error()
	rep.attempts++
}

// sources lists the live in-sync replicas that share extent groups with rep. ok reports whether they
// cover all of its groups.
func (c *Core) sources(rep *Replica) (list []*Replica, ok bool) {
	for _, o := range c.replicas {
		if o != rep && o.inSync() && o.state == replicaLive && c.groups.share(rep, o) {
			list = append(list, o)
		}
	}
	return list, c.groups.coveredElsewhere(rep, isComplete)
}

// startResync starts a resync if every extent group of the replica has a source.
func (c *Core) startResync(rep *Replica) {
	if rep.waitsForRoom() && !rep.room.expected(c.clock.tick) {
		return
	}
	if !c.groups.coveredElsewhere(rep, isComplete) || !c.serving || rep.resync != nil || !c.layouts.knowsRemovals(rep) {
		return
	}
	rep.resync, rep.room.lacking = new(resync), false
	if len(rep.seal.Lost) == 0 && !rep.rolledBack() {
		c.mirror(rep)
		return
	}
	groups := c.groupsToRestore(rep)
	for _, group := range groups {
		off, end := c.groupRange(group)
		rep.catchUp.remove(c.geometry, off, end)
	}
	rep.restored = slices.Compact(slices.Sorted(slices.Values(slices.Concat(rep.restored, groups))))
	c.startCall(rep, &rep.restore, RestoreGroups{Replica: rep, ExtentGroups: groups})
}

// groupsToRestore lists the extent groups in which a replica lacks data that dirty bits do not cover.
func (c *Core) groupsToRestore(rep *Replica) (groups []block.GroupIndex) {
	if rep.rolledBack() {
		return c.groups.allocatedOn(rep)
	}
	for _, x := range rep.seal.Lost {
		groups = append(groups, x.GroupOf())
	}
	return slices.Compact(groups)
}

// Restored takes the result of RestoreGroups.
func (c *Core) Restored(rep *Replica, err error) {
	if c.answered(rep, &rep.restore, "restore", err) {
		rep.seal.Lost = nil
		c.mirror(rep)
	} else if rep.resync != nil { // the disk is full; retry later
		c.lose(rep, fmt.Errorf("restore: %w", err))
	}
}

// mirror makes the replica receive every mutation that starts from now on.
func (c *Core) mirror(rep *Replica) {
	rep.state, rep.stamp.rejected = replicaResyncing, false
	rep.resync.phase, rep.resync.after, rep.resync.began = resyncDraining, c.sequence, c.ticks
	if rep.catchUp.stride != nil {
		c.queues.narrowWrites()
	}
}

// advanceResyncs advances every resync.
func (c *Core) advanceResyncs() {
	for _, rep := range c.replicas {
		if rep.state != replicaResyncing {
			continue
		}
		j := rep.resync
		switch j.phase {
		case resyncDraining:
			// Wait for older writes, which may set their dirty bits only just before they land.
			if of, ok := c.sources(rep); ok && !c.mutatingUpTo(j.after) {
				c.findRegions(rep, of)
			}
		case resyncComparing:
			c.compareAhead(rep)
		}
	}
}

// findRegions lists the regions that a resync compares, or asks for the dirty bits that it needs.
func (c *Core) findRegions(rep *Replica, sources []*Replica) {
	j := rep.resync
	// The write set cannot replace a snapshot's dirty bits, which its disk may set on its own.
	j.phase, j.exact = resyncReading, rep.host == nil && c.expiry.writes.known() && !c.info.Snapshot
	if rep.catchUp.exact && !j.exact { // that attempt has compared only the written blocks of its regions
		rep.catchUp.equal = nil
	}
	rep.catchUp.exact = j.exact
	switch {
	case rep.host != nil:
		c.resyncRegions(rep, c.allRegions())
		c.compareAhead(rep)
	case j.exact:
		j.dirtyBits = c.expiry.writes.writtenRegions(c.geometry, rep.restored)
		c.readDirtyBits(rep, []*Replica{rep})
	default:
		c.readDirtyBits(rep, append(sources, rep))
	}
}

// resyncDirtyBitsRead takes the dirty bits that findRegions has asked for.
func (c *Core) resyncDirtyBitsRead(rep *Replica, dirtyBits []block.DirtyExtent) {
	j := rep.resync
	if rep.state != replicaResyncing || j.phase != resyncReading {
		return
	}
	if j.exact && rep.suspect() {
		j.uncertain = slices.DeleteFunc(dirtyBits, func(m block.DirtyExtent) bool { return rep.wasRestored(m.Extent.GroupOf()) })
	}
	if j.exact {
		dirtyBits = j.dirtyBits
	}
	c.resyncRegions(rep, dirtyBits)
}

func (rep *Replica) wasRestored(group block.GroupIndex) bool {
	_, found := slices.BinarySearch(rep.restored, group)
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
func (c *Core) resyncRegions(rep *Replica, dirtyBits []block.DirtyExtent) {
	j := rep.resync
	j.phase = resyncComparing
	j.dirtyBits = slices.DeleteFunc(dirtyBits, func(m block.DirtyExtent) bool {
		set := c.groups.at(m.Extent.GroupOf())
		return set < firstSet || !slices.Contains(c.groups.set(set).replicas, rep)
	})
	for i := range j.dirtyBits {
		m := &j.dirtyBits[i]
		m.Regions &^= rep.catchUp.equal[m.Extent]
		j.total += bits.OnesCount64(m.Regions)
	}
}

// compareAhead keeps several repairs running. After the last one it starts the final
// sync, and from then on every acknowledgement requires the replica.
func (c *Core) compareAhead(rep *Replica) {
	if c.resyncHeld(rep) {
		return
	}
	j := rep.resync
	for j.next < len(j.dirtyBits) && j.running < rep.stepsAtOnce() {
		if !c.skipHoles(rep) {
			return
		}
		m := &j.dirtyBits[j.next]
		if m.Regions == 0 {
			j.next++
			continue
		}
		some := c.regionBatch(m.Regions)
		m.Regions &^= some
		off, length := c.regionRange(m.Extent, some)
		if length <= 0 {
			j.done += bits.OnesCount64(some)
			continue
		}
		j.running++
		step := resyncRepair(off, length, rep, c.leavingFor(rep))
		step.regions = block.DirtyExtent{Extent: m.Extent, Regions: some}
		if j.exact && !rep.wasRestored(m.Extent.GroupOf()) {
			step.selected, step.selectedFrom = c.expiry.writes.writtenBlocks(off, length), off
		}
		c.startPiece(step.following(j.survey))
	}
	switch {
	case j.next < len(j.dirtyBits) || j.running > 0:
	case j.noRoom:
		c.lose(rep, errFull)
	case c.leavingNote(j.survey), rep.sync.running:
	case j.copied-j.flushed >= flushAhead:
		j.flushed = j.copied
		c.startSync(rep)
	case rep.size >= c.wantedSize: // a required replica must be large enough for every write
		j.phase, rep.commitPending = resyncSyncing, true
		c.startSync(rep)
	}
}

// pieceEnded goes on to the rest of a step, or counts the step.
func (c *Core) pieceEnded(m *repair) {
	rep := m.resyncing
	rep.resync.copied += m.copied
	rep.catchUp.observe(m, c.clock.latest)
	if m.rest > 0 {
		next := resyncRepair(m.off+m.length, m.rest, rep, m.leaving)
		next.regions, next.survey, next.selected, next.selectedFrom = m.regions, m.survey, m.selected, m.selectedFrom
		c.startPiece(next)
		return
	}
	rep.resync.running--
	rep.finished(m.regions)
}

// finished counts regions that a resync has compared or skipped.
func (rep *Replica) finished(x block.DirtyExtent) {
	if rep.resync.done += bits.OnesCount64(x.Regions); !rep.resync.noRoom {
		rep.catchUp.add(x)
	}
}

func (c *Core) resyncSynced(rep *Replica) {
	if rep.resync.phase == resyncSyncing {
		rep.resync.phase = resyncDone
		c.stamps.need(c, rep)
	}
}

// markInCommand returns the command that marks a resynced replica in, commits a migration, or confirms
// that a replica has deleted the extent groups that migrated off it. It returns nil if none is due.
func (c *Core) markInCommand() Command {
	for _, rep := range c.replicas {
		whole := rep.state == replicaResyncing && rep.resync.phase == resyncDone && rep.size >= c.wantedSize &&
			!c.allocation.without(rep) && c.layouts.announced(c, rep)
		switch {
		case !rep.stamped():
		case whole && rep.host != nil:
			return c.migrationCommand()
		case (whole || rep.state == replicaLive && c.cleanupUnconfirmed(rep)) && rep.cleanedUp():
			return MarkIn{ReplicaRecord{Disk: rep.Disk, In: true, Incarnation: rep.seal.Incarnation, Admitted: c.generation, Stamp: rep.stamp.stored}}
		}
	}
	return nil
}

// restartResyncs aborts the resyncs that relied on a source which has since restarted.
func (c *Core) restartResyncs(source *Replica) {
	for _, rep := range c.replicas {
		if !c.groups.share(rep, source) {
			continue
		}
		if rep.catchUp.forget(); rep.resync != nil {
			c.lose(rep, errOtherSource)
		}
	}
}

// clearCommitPending unblocks the requests that waited for a replica which was lost while its MarkIn
// or MoveExtentGroup was pending, now that the command has failed.
func (c *Core) clearCommitPending(rep *Replica) {
	if rep.state != replicaResyncing {
		rep.commitPending = false
		c.wake(opBlocked)
	}
}

// markedIn applies a committed MarkIn. The replica may have become unreachable meanwhile.
func (c *Core) markedIn(m ReplicaRecord) {
	rep := c.replicaOn(m.Disk)
	was := rep.inSync()
	if rep.setRecord(m); was { // the MarkIn only confirmed a cleanup
		rep.commitPending = false
		return
	}
	clear(c.damage.unreadable)
	rep.refusal.expires = 0 // advice to mark it out predates the resync
	copied := int64(0)
	if rep.resync != nil {
		copied = rep.resync.copied
		c.scrub.noteUncertain(c, rep.resync.uncertain)
	}
	rep.restored, rep.catchUp = nil, catchUp{}
	rep.resync, rep.commitPending, rep.reconciled, rep.attempts, rep.lastFailure = nil, false, c.reconciliation.number, 0, ""
	if rep.state == replicaResyncing {
		c.report(EventMemberJoined, rep.Disk, "the replica on disk %s is in sync again; %d bytes were copied", rep.Disk, copied)
		c.live(rep)
	}
}
