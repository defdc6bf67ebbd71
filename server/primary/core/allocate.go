package core

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// allocation is the progress of allocating extent groups. It handles one batch at a time: place the
// groups, seal new disks, allocate on every disk, and commit. A group is committed only when it is
// durable on every in-sync replica of the group.
type allocation struct {
	wanted       []block.GroupIndex // in order of demand, not in a batch yet
	phase        allocPhase
	batch        []block.GroupIndex // the wanted extent groups that are being allocated
	ahead        []block.GroupIndex // allocated with them; not wanted in the group table until written to
	burst        burst
	placed       []ExtentGroup
	replicas     []*Replica   // the distinct replicas in placed
	participants []*Replica   // those of them that allocate now
	left         int          // outstanding AllocateGroups
	err          error        // from a failed AllocateGroups
	deferred     bool         // the next batch waits for a retry
	full         bool         // the last batch found no room
	fullDisk     block.DiskID // the disk that caused err; zero if the placement failed
	problem      string       // why an allocation that requests wait for is failing
	refusal      refusal      // of placements that find no room

	singly        int  // number of upcoming batches with one extent group each; see tooLarge
	limitReported bool // the FileSizeLimit event was sent

	preallocation preallocation
}

var errMissedAllocation = errors.New("an extent group was allocated while the replica was reconnecting")

// without reports whether the current batch places extent groups on a replica without allocating them there.
func (b *allocation) without(rep *Replica) bool {
	return b.phase >= allocRunning && slices.Contains(b.replicas, rep) && !slices.Contains(b.participants, rep)
}

type allocPhase uint8

const (
	allocIdle     allocPhase = iota
	allocPlacing             // Place is under way
	allocSealing             // new replicas are being sealed
	allocRunning             // AllocateGroups are under way
	allocDurable             // to be committed
	allocProposed            // CommitExtentGroups is under way, or in doubt
)

// want requests the allocation of the unallocated extent groups in [off, end).
func (b *allocation) want(c *Core, off, end int64) {
	for group := block.GroupIndex(off >> c.groups.shift); group <= block.GroupIndex((end-1)>>c.groups.shift); group++ {
		if c.groups.at(group) == unallocated {
			c.groups.put(group, wanted)
			b.wanted = append(b.wanted, group)
		}
	}
}

func (b *allocation) advance(c *Core) {
	switch b.phase {
	case allocIdle:
		b.wantPreallocation(c)
		if len(b.wanted) > 0 && !b.deferred && c.takeover.committed && c.leases.mayAllocate(c) {
			n := min(len(b.wanted), MaxGroupsPerAllocation)
			if b.singly > 0 {
				n, b.singly = 1, b.singly-1
			}
			b.batch = append(b.batch[:0], b.wanted[:n]...)
			b.wanted = slices.Delete(b.wanted, 0, n)
			b.phase, b.fullDisk = allocPlacing, block.DiskID{}
			b.ahead = b.groupsAhead(c)
			c.act(Place{ExtentGroups: slices.Concat(b.batch, b.ahead)})
		}
	case allocSealing:
		b.start(c)
	}
}

// Placed takes the result of Place.
func (c *Core) Placed(groups []ExtentGroup, err error) {
	b := &c.allocation
	if c.over != nil {
		return
	}
	switch {
	case err == nil:
		err = checkPlacement(slices.Concat(b.batch, b.ahead), groups)
	case errors.Is(err, block.ErrStale), errors.Is(err, block.ErrNotFound):
		c.reads.want()
	}
	if err != nil {
		c.allocation.failed(c, err)
		return
	}
	b.placed, b.replicas = c.allocation.reviewPlacement(c, groups), b.replicas[:0]
	for _, r := range b.placed {
		for _, d := range r.Disks {
			if rep := c.replicaOn(d); !slices.Contains(b.replicas, rep) {
				rep.wanted = true
				rep.deferred = false
				b.replicas = append(b.replicas, rep)
			}
		}
	}
	b.phase = allocSealing
	c.advanceReplicas()
}

// checkPlacement checks that exactly the extent groups of the batch were placed.
func checkPlacement(batch []block.GroupIndex, groups []ExtentGroup) error {
	if len(groups) != len(batch) {
		return fmt.Errorf("%w: the placement covers %d of %d extent groups", block.ErrInvalid, len(groups), len(batch))
	}
	for _, r := range groups {
		if !slices.Contains(batch, r.Index) || len(r.Disks) == 0 {
			return errNoReplicas
		}
	}
	return nil
}

// start allocates the batch once the availability of all its disks is known. A replica that is out, or
// new and unreachable, gets the extent groups when it resyncs. If too few replicas remain, the batch
// fails and is placed again.
func (b *allocation) start(c *Core) {
	var participants []*Replica
	for _, rep := range b.replicas {
		switch {
		case rep.state == replicaSealed && !rep.hasLayout(1): // no record may name a disk that has none itself
			return
		case rep.state == replicaLive, rep.state == replicaResyncing, rep.state == replicaSealed && !rep.inSync():
			participants = append(participants, rep)
		case rep.commitPending: // wait until it is known whether it is marked in
			return
		case rep.recorded && !rep.inSync(): // marked out; its resync creates the extent groups
		case rep.state != replicaUnreachable || !rep.deferred || rep.inSync() && !rep.markOutRefused &&
			c.groups.coveredElsewhere(rep, isComplete):
			return // a seal, a Takeover or a MarkOut comes first
		case rep.inSync() || len(b.replicas) < 2:
			b.failed(c, fmt.Errorf("%w: disk %s: %s", block.ErrUnavailable, rep.Disk, rep.problem))
			return
		}
	}
	for _, r := range b.placed {
		if n := count(participants, r); n < b.minParticipants(c, r) {
			b.failed(c, fmt.Errorf("%w: only %d of %d disks are reachable", block.ErrUnavailable, n, len(r.Disks)))
			return
		}
	}
	b.phase, b.left, b.err, b.participants = allocRunning, len(participants), nil, participants
	for _, rep := range participants {
		var groups []block.GroupIndex
		for _, r := range b.placed {
			if slices.Contains(r.Disks, rep.Disk) {
				groups = append(groups, r.Index)
			}
		}
		c.startCall(rep, &rep.allocate, AllocateGroups{Replica: rep, ExtentGroups: groups})
	}
}

// minParticipants returns how many disks must allocate an extent group before it is committed: the
// policy's minimum, or fewer if the metadata service has already allowed that by marking replicas out.
func (b *allocation) minParticipants(c *Core, r ExtentGroup) int {
	n := countFunc(r.Disks, func(d block.DiskID) bool {
		rep := c.replicaOn(d)
		return !rep.recorded || rep.inSync()
	})
	return max(1, min(n, r.minReplicas()))
}

// dropParticipant drops a failed replica from the batch, if it is not required and enough others
// remain. A disk that is only full must leave two, as when it is marked out.
func (b *allocation) dropParticipant(c *Core, rep *Replica, cause error) bool {
	left := slices.DeleteFunc(slices.Clone(b.participants), func(o *Replica) bool { return o == rep })
	newAndFull := !rep.recorded && errors.Is(cause, block.ErrNoSpace)
	tooFew := func(r ExtentGroup) bool {
		n := count(left, r)
		return n < b.minParticipants(c, r) || newAndFull && n < 2
	}
	if rep.required() || slices.ContainsFunc(b.placed, tooFew) {
		return false
	}
	b.participants = left
	return true
}

// count returns how many of the replicas an extent group is placed on.
func count(replicas []*Replica, r ExtentGroup) int {
	return countFunc(replicas, func(rep *Replica) bool { return slices.Contains(r.Disks, rep.Disk) })
}

// Allocated takes the result of AllocateGroups.
func (c *Core) Allocated(rep *Replica, err error) {
	b := &c.allocation
	refused := errors.Is(err, block.ErrNoSpace) || errors.Is(err, block.ErrPrecondition)
	if errors.Is(err, block.ErrTooLarge) || refused && len(b.ahead) > 0 { // the replica stays in service
		c.answered(rep, &rep.allocate, "allocate", nil)
		b.err = err
	} else if !c.answered(rep, &rep.allocate, "allocate", err) && !c.allocation.dropParticipant(c, rep, err) && b.err == nil {
		b.err, b.fullDisk = err, rep.Disk
		if err == nil {
			b.err = fmt.Errorf("%w: disk %s became unreachable", block.ErrUnavailable, rep.Disk)
		}
	}
	if b.left--; b.left > 0 || c.over != nil {
		return
	}
	if b.err != nil {
		c.allocation.failed(c, b.err)
		return
	}
	b.phase = allocDurable
}

// command builds the command that commits the batch. Disks that are new to the volume are
// marked in if they allocated the extent groups, and out otherwise.
func (b *allocation) command(c *Core) CommitExtentGroups {
	cmd := CommitExtentGroups{ExtentGroups: b.placed}
	for _, rep := range b.replicas {
		switch {
		case rep.recorded:
		case slices.Contains(b.participants, rep):
			cmd.Replicas = append(cmd.Replicas,
				ReplicaRecord{Disk: rep.Disk, In: true, Incarnation: rep.seal.Incarnation, Admitted: c.generation})
		default:
			cmd.Replicas = append(cmd.Replicas, ReplicaRecord{Disk: rep.Disk})
		}
	}
	return cmd
}

// committed applies a committed CommitExtentGroups and unblocks the requests that waited for it.
func (b *allocation) committed(c *Core, cmd CommitExtentGroups) {
	for _, m := range cmd.Replicas {
		c.addReplica(c.replicaOn(m.Disk), m)
	}
	for _, rep := range b.replicas {
		if !slices.Contains(b.participants, rep) {
			c.reseal(rep)
		}
	}
	for _, r := range cmd.ExtentGroups {
		c.commitGroup(r)
	}
	b.phase, b.full, b.problem = allocIdle, false, ""
	b.preallocation.notBefore = 0
	c.wake(opAllocating)
	b.extendBurst(c)
}

// addReplica records a disk that is new to the volume. It needs no initial sync, because it holds
// no acknowledged data from earlier.
func (c *Core) addReplica(rep *Replica, m ReplicaRecord) {
	rep.setRecord(m)
	if m.In && rep.state == replicaSealed && rep.seal.Incarnation == m.Incarnation {
		rep.reconciled = c.reconciliation.number
		c.live(rep)
	}
}

// reseal forces another seal of a replica whose extent groups changed after its seal began. Only a seal
// after the commit finds out which extents it lacks.
func (c *Core) reseal(rep *Replica) {
	switch rep.state {
	case replicaSealing:
		rep.seal.outdated = true
	case replicaSealed, replicaResyncing:
		c.lose(rep, errMissedAllocation)
	}
}

func (c *Core) commitGroup(r ExtentGroup) {
	replicas := make([]*Replica, len(r.Disks))
	for i, d := range r.Disks {
		replicas[i] = c.replicaOn(d)
	}
	c.groups.put(r.Index, c.groups.setOf(replicas))
}

// failed abandons the batch. Waiting requests are retried, unless space is short and they
// may not wait for it.
func (b *allocation) failed(c *Core, err error) {
	if len(b.ahead) > 0 {
		b.retryWithoutAhead(c)
		return
	}
	if errors.Is(err, block.ErrTooLarge) {
		b.tooLarge(c, err)
		return
	}
	full := errors.Is(err, block.ErrNoSpace)
	b.deferred, b.full = true, full
	if full {
		for op := c.lists[opAllocating].head; op != nil; op = op.next {
			if op.Req.Op.Mutates() && c.groups.touches(op, b.batch) {
				c.shortage.noteRefusal(c, op, b.fullDisk, err)
			}
		}
		c.shortage.failRefused(c)
	}
	b.returnBatch(c, nil)
	if c.count[opAllocating] == 0 {
		return
	}
	b.problem = "allocation failed: " + err.Error()
	if full {
		c.shortage.note(c, b.fullDisk)
	}
}

// returnBatch ends a batch that allocated nothing. Requests that touch it fail with err, unless
// that is nil; the others ask for their extent groups again, in the old order.
func (b *allocation) returnBatch(c *Core, err error) {
	b.phase = allocIdle
	for _, group := range b.batch {
		c.groups.put(group, unallocated)
	}
	for _, rep := range b.replicas {
		rep.wanted = false
	}
	var next *Op
	for op := c.lists[opAllocating].head; op != nil; op = next {
		next = op.next
		if err != nil && c.groups.touches(op, b.batch) {
			c.finish(op, err)
			continue
		}
		c.setState(op, opReady)
	}
	c.examineReady()
	if c.count[opAllocating] == 0 {
		b.problem, b.full = "", false
	}
}

// mayBeAllocated reports whether an extent group's allocation may already be committed, so that another
// primary may have written to it.
func (b *allocation) mayBeAllocated(set setIndex) bool {
	return set == wanted && b.phase == allocProposed
}

// addingReplicas reports whether a pending CommitExtentGroups may already have added disks to the volume.
func (b *allocation) addingReplicas() bool {
	return b.phase == allocProposed &&
		slices.ContainsFunc(b.replicas, func(rep *Replica) bool { return !rep.recorded })
}

// ErrTooLarge from a placement, an allocation or a growth means that an image file would pass the
// largest file of its file system. The disk is healthy, and waiting does not help.

// tooLarge fails the requests that wait for an extent group beyond the limit with ErrNoSpace,
// whatever the on-full policy. The error does not say which group of a batch is beyond it, so the
// groups of a larger batch are first retried one at a time.
func (b *allocation) tooLarge(c *Core, err error) {
	if len(b.batch) > 1 {
		b.returnBatch(c, nil)
		b.singly = len(b.wanted)
		return
	}
	if !b.limitReported {
		b.limitReported = true
		c.report("FileSizeLimit", block.DiskID{}, "writes at offset %d fail with ENOSPC: %v", int64(b.batch[0])<<c.groups.shift, err)
	}
	b.returnBatch(c, fmt.Errorf("%w: %v", block.ErrNoSpace, err))
}

// A preallocated volume also gets the extent groups that no write has asked for. The disks
// do the rest; see server/image/PREALLOCATION.md.

const (
	// preallocationBatch is small because a batch goes to one replica set, which must hold it all.
	preallocationBatch = 16
	preallocationRetry = 5 * time.Second
)

// preallocation is the position of that work.
type preallocation struct {
	next      block.GroupIndex // all earlier extent groups are committed
	notBefore time.Duration    // a committed allocation resets it
}

// lacksGroups reports whether a preallocated volume has extent groups left to allocate. A volume that
// was never written stays without groups, which the format guard relies on.
func (b *allocation) lacksGroups(c *Core) bool {
	if !c.info.Preallocate {
		return false
	}
	p := &b.preallocation
	for c.groups.committed(p.next) != nil {
		p.next++
	}
	return int64(p.next)<<c.groups.shift < c.info.Size &&
		slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.groups > 0 })
}

// wantPreallocation requests the next batch, unless writes are waiting for one.
func (b *allocation) wantPreallocation(c *Core) {
	p := &b.preallocation
	if !b.lacksGroups(c) || len(b.wanted) > 0 || c.clock.tick < p.notBefore {
		return
	}
	switch {
	case b.mayAllocateAhead(c):
		off := int64(p.next) << c.groups.shift
		b.want(c, off, min(c.info.Size, off+preallocationBatch<<c.groups.shift))
	case slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.room.full }):
		c.reads.want() // no event says that a disk is below the high-water mark again
	default:
		return
	}
	p.notBefore = c.clock.tick + preallocationRetry
}
