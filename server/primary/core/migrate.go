package core

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// migration is the progress of replacing, adding or dropping a replica. One runs at a time. It is
// recorded only when the new replica is complete: after an interruption the placement is unchanged,
// and the target disk deletes its partial data.
type migration struct {
	phase migrationPhase
	batch batch
	from  *Replica // the replica being replaced or dropped; nil if one is added
	to    *Replica // the guest on the new disk

	cancelled bool // the plan no longer includes this migration

	plan        Move          // the planner's order, less the extent groups that are done
	hold        Hold          // of plan
	due         bool          // the plan has extent groups to migrate
	notBefore   time.Duration // earliest start of the next attempt
	abandonedAt time.Duration // when a migration last left a partial extent group on its target
	attempts    int           // consecutive failures
	alone       int           // how many further migrations take no batch, because one was abandoned
	lastFailure string        // why the last attempt failed
}

type migrationPhase uint8

const (
	migrationIdle       migrationPhase = iota
	migrationPlacing                   // ReplaceDisk is under way
	migrationSealing                   // the target disk is being sealed, and the batch gathered
	migrationAllocating                // Arrive is under way
	migrationCopying                   // the guest resyncs, or MoveExtentGroup is pending
	migrationVerifying                 // the replicas that a drop keeps are being checked
	migrationDropping                  // the other replicas are being flushed, or DropReplica is pending
)

var errCancelled = errors.New("the move was cancelled")

// advanceMigration advances the current migration or starts the next.
func (c *Core) advanceMigration() {
	m := &c.migration
	switch m.phase {
	case migrationVerifying:
		c.drops.advanceVerification(c)
	case migrationDropping:
		c.drops.abandonStaleDrop(c)
	case migrationSealing:
		c.allocateTarget()
	case migrationCopying:
		if m.cancelled && !c.commands.migrationPending(c, m.to) {
			c.lose(m.to, errCancelled)
		}
		// Without a source, give up and free the slot for other volumes.
		if !c.layouts.announced(c, m.to) && !c.groups.coveredElsewhere(m.to, isComplete) {
			c.lose(m.to, errNoSource)
		}
		switch {
		case m.to.state != replicaUnreachable, m.to.commitPending: // MoveExtentGroup may be committed
		case m.to.catchUp.paused && !m.cancelled && c.groups.coveredElsewhere(m.to, isComplete):
			c.resumeMigration()
		default:
			c.migrationFailed(m.to.problem)
		}
	}
	// Reconciliation goes first, unless it may be waiting for the space that the migration frees.
	if m.phase == migrationIdle && m.due && c.serving && c.handover == handoverNone && c.clock.tick >= m.notBefore &&
		(c.reconciliation.finished() || c.shortage.on) {
		c.startMigration()
	}
}

// startMigration starts a drop, or requests a new placement for the next extent group.
func (c *Core) startMigration() {
	m := &c.migration
	if m.plan.To.IsZero() {
		if !c.migrationHeld(m.plan.ExtentGroups[0]) {
			c.drops.startDrop(c)
		}
		return
	}
	if best, ok := c.nextPlanned(); !ok { // no extent group has a live source
		m.notBefore = c.clock.tick + resyncBackoff
	} else if !c.migrationHeld(best) {
		m.batch, m.phase = c.newBatch(best), migrationPlacing
		c.act(Replace{ExtentGroup: best})
	}
}

// Replaced takes the result of Replace.
func (c *Core) Replaced(group ExtentGroup, err error) {
	m := &c.migration
	if c.over != nil {
		c.act(MoveOver{})
		return
	}
	if err != nil {
		c.migrationFailed(err.Error())
		return
	}
	m.batch.next = group.Disks
	from, to, ok := m.batch.change()
	if first := m.batch.groups[0]; !ok || group.Index != first {
		c.migrationFailed(fmt.Sprintf("the new placement of extent group %d does not replace or add exactly one disk", first))
		return
	}
	// The extent group no longer needs to migrate, or the plan has changed.
	if to.IsZero() || !m.plan.orders(from, to, group.Index) {
		m.due, m.phase, m.notBefore = false, migrationIdle, c.clock.tick+TickEvery
		c.act(MoveOver{})
		c.reads.want()
		return
	}
	host := c.replicaOn(to)
	host.deferred = false
	if host.guest == nil {
		host.guest = &Replica{Disk: host.Disk, host: host, life: 1}
		c.replicas = append(c.replicas, host.guest)
	}
	m.to, m.phase = host.guest, migrationSealing
	if !from.IsZero() {
		m.from = c.replicaOn(from)
	}
}

// allocateTarget allocates the batch on the target disk as soon as that disk is ready.
func (c *Core) allocateTarget() {
	to := c.migration.to
	switch why := to.host.unfitToHost(); {
	case c.migration.cancelled:
		c.endMigration()
	case why != "":
		c.migrationFailed(why)
	case c.migration.batch.gather(c) && to.mayArrive():
		to.arrive()
		c.migration.phase = migrationAllocating
		c.startCall(to, &to.allocate, ArriveGroups{Replica: to, ExtentGroups: c.migration.batch.groups})
	}
}

// unfitToHost says why a replica's disk cannot receive an extent group. It is empty if it may.
func (rep *Replica) unfitToHost() string {
	switch {
	case rep.state == replicaUnreachable && rep.deferred:
		return rep.problem
	case rep.recorded && !rep.inSync():
		return fmt.Sprintf("the replica on target disk %s is marked out and must resync first", rep.Disk)
	}
	return ""
}

// mayArrive reports whether a guest is idle, and its host is ready for it.
func (rep *Replica) mayArrive() bool {
	host := rep.host
	return (host.state == replicaLive || host.state == replicaSealed && !host.recorded) && host.cleanedUp() && rep.busy == 0 && host.hasLayout(1)
}

// arrive lets a guest use its host's seal.
func (rep *Replica) arrive() {
	host := rep.host
	rep.Handle, rep.local, rep.seal.fenced, rep.size, rep.state = host.Handle, host.local, true, host.size, replicaSealed
	rep.seal.Incarnation, host.migration.hosted = host.seal.Incarnation, true
}

// Arrived takes the result of ArriveGroups. From now on the guest receives new writes and resyncs the
// older data.
func (c *Core) Arrived(rep *Replica, err error) {
	m := &c.migration
	ok := c.answered(rep, &rep.allocate, "allocate migration target", err)
	if c.over != nil {
		return
	}
	m.phase = migrationCopying
	if !ok {
		if rep.state != replicaUnreachable { // the disk is full; another may be chosen
			c.lose(rep, err)
		}
		return
	}
	withGuest := c.groups.setOf(append(slices.Clone(c.groups.committed(m.batch.groups[0]).replicas), rep))
	for _, group := range m.batch.groups {
		c.groups.put(group, withGuest)
	}
	rep.resync = new(resync)
	c.mirror(rep)
}

// allRegions returns every region of the migrating extent groups. The target has none of their data,
// whatever its dirty bits say.
func (c *Core) allRegions() (dirtyBits []block.DirtyExtent) {
	for _, group := range c.migration.batch.groups {
		for x := group.First(); x.GroupOf() == group && int64(x)*c.geometry.ExtentSize < c.info.Size; x++ {
			dirtyBits = append(dirtyBits, block.DirtyExtent{Extent: x, Regions: ^uint64(0)})
		}
	}
	return dirtyBits
}

// copiesLater reports whether a replica is a guest that has not begun to copy any part of a range.
// It needs no write there: the repair will queue behind the write, and copy its data. Until an
// extent group's survey has ended, it is not known which of its regions get a repair.
func (c *Core) copiesLater(rep *Replica, off, end int64) bool {
	if rep.host == nil || rep.state != replicaResyncing || rep.resync.phase != resyncComparing {
		return false
	}
	x := c.geometry.Extent(off)
	return x == c.geometry.Extent(end-1) && rep.resync.surveyed(x.GroupOf()) && slices.ContainsFunc(rep.resync.dirtyBits, func(left block.DirtyExtent) bool {
		return left.Extent == x && c.geometry.Regions(x, off, end-off)&^left.Regions == 0
	})
}

// mayDiffer reports whether the replicas that a migration leaves in place may differ from its
// source in a range. The new replica then needs dirty bits there even if it has nothing to copy:
// the only record of a trim may be on the disk being replaced.
func (c *Core) mayDiffer(guest *Replica, set *replicaSet, off, end int64) bool {
	return c.diverged || !c.reconciliation.finished() ||
		slices.ContainsFunc(set.replicas, func(rep *Replica) bool {
			return rep != guest && rep != c.migration.from && !rep.readable(c.geometry, off, end)
		})
}

// migrationCommand builds the command that commits the migration.
func (c *Core) migrationCommand() MoveExtentGroup {
	b, host := &c.migration.batch, c.migration.to.host
	cmd := MoveExtentGroup{ExtentGroups: b.groups, Disks: b.next, Stamp: host.stamp.stored}
	if !host.recorded {
		cmd.Replicas = []ReplicaRecord{{Disk: host.Disk, In: true, Incarnation: host.seal.Incarnation, Admitted: c.generation}}
	}
	return cmd
}

// migrated applies a committed MoveExtentGroup: the host adopts the guest's extent groups.
func (c *Core) migrated(cmd MoveExtentGroup) {
	m := &c.migration
	to, from := m.to, m.from
	host := to.host
	for _, rec := range cmd.Replicas {
		c.addReplica(host, rec)
	}
	m.batch.place(c, cmd.Disks)
	for _, group := range cmd.ExtentGroups {
		delete(c.damage.unreadable, group)
	}
	host.migration.unsettled = append(host.migration.unsettled, cmd.ExtentGroups...)
	if to.state == replicaResyncing {
		to.migration.adopted, to.migration.hostLife = to.life, host.life
	} else {
		// The guest was lost while MoveExtentGroup was pending. Ignore its outstanding results; only a new
		// seal shows which data it lacks.
		to.migration.adopted, to.migration.hostLife = to.life-1, host.life-1
		c.reseal(host)
	}
	if from != nil {
		c.vacate(from, cmd.ExtentGroups...)
	}
	c.endMigration()
	c.strikeOff()
}

// migrationFailed abandons a migration and keeps the extent groups' old placement.
func (c *Core) migrationFailed(why string) {
	m := &c.migration
	if m.phase == migrationCopying {
		m.batch.place(c, m.batch.was)
		m.abandonedAt = c.clock.tick
		if host := m.to.host; host.state >= replicaSealed {
			host.migration.unsettled, host.migration.since = append(host.migration.unsettled, m.batch.groups...), c.epochs.current
		}
	}
	// Any group of a batch may be the cause, so each is tried alone before a failure counts.
	batched := m.phase == migrationCopying && len(m.batch.groups) > 1
	if batched {
		m.alone = len(m.batch.groups)
	}
	if !m.cancelled {
		m.lastFailure, m.notBefore = why, c.clock.tick+resyncBackoff<<min(m.attempts, maxBackoffDoublings)
		if !batched {
			m.attempts++
		}
	}
	c.endMigration()
}

func (c *Core) endMigration() {
	m := &c.migration
	if to := m.to; to != nil {
		to.state, to.resync, to.commitPending, to.lease.until = replicaUnreachable, nil, false, 0
		to.life, to.attempts = to.life+1, 0
		to.catchUp.forget()
		c.examineSyncing(to)
	}
	if m.phase != migrationVerifying && m.phase != migrationDropping { // a drop takes no slot
		c.act(MoveOver{})
	}
	m.phase, m.from, m.to, c.drops.groups, m.cancelled = migrationIdle, nil, nil, nil, false
	c.wake(opBlocked)
}
