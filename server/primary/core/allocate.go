package core

import (
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// allocation is the progress of allocating extent groups. It handles one batch at a time: place the
// groups, seal new disks, allocate on every disk, and commit. A group is committed only when it is
// durable on every in-sync replica of the group.
type allocation struct {
	wanted       []block.RunIndex // in order of demand, not in a batch yet
	phase        allocPhase
	batch        []block.RunIndex // the wanted extent groups that are being allocated
	ahead        []block.RunIndex // allocated with them; not wanted in the group table until written to
	burst        burst
	placed       []Run
	replicas     []*Copy      // the distinct replicas in placed
	participants []*Copy      // those of them that allocate now
	left         int          // outstanding BirthRuns
	err          error        // from a failed BirthRuns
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
func (b *allocation) without(cp *Copy) bool {
	return b.phase >= allocRunning && slices.Contains(b.replicas, cp) && !slices.Contains(b.participants, cp)
}

type allocPhase uint8

const (
	allocIdle     allocPhase = iota
	allocPlacing             // Place is under way
	allocSealing             // new replicas are being sealed
	allocRunning             // BirthRuns are under way
	allocDurable             // to be committed
	allocProposed            // CommitRuns is under way, or in doubt
)

// want requests the allocation of the unallocated extent groups in [off, end).
func (b *allocation) want(c *Core, off, end int64) {
	for run := block.RunIndex(off >> c.runs.shift); run <= block.RunIndex((end-1)>>c.runs.shift); run++ {
		if c.runs.at(run) == unallocated {
			c.runs.put(run, wanted)
			b.wanted = append(b.wanted, run)
		}
	}
}

func (b *allocation) advance(c *Core) {
	switch b.phase {
	case allocIdle:
		b.wantPreallocation(c)
		if len(b.wanted) > 0 && !b.deferred && c.takeover.committed && c.leases.mayAllocate(c) {
			n := min(len(b.wanted), MaxRunsPerBirth)
			if b.singly > 0 {
				n, b.singly = 1, b.singly-1
			}
			b.batch = append(b.batch[:0], b.wanted[:n]...)
			b.wanted = slices.Delete(b.wanted, 0, n)
			b.phase, b.fullDisk = allocPlacing, block.DiskID{}
			b.ahead = b.runsAhead(c)
			c.act(Place{Runs: slices.Concat(b.batch, b.ahead)})
		}
	case allocSealing:
		b.start(c)
	}
}

// Placed takes the result of Place.
func (c *Core) Placed(runs []Run, err error) {
	b := &c.allocation
	if c.over != nil {
		return
	}
	switch {
	case err == nil:
		err = checkPlacement(slices.Concat(b.batch, b.ahead), runs)
	case errors.Is(err, block.ErrStale), errors.Is(err, block.ErrNotFound):
		c.reads.want()
	}
	if err != nil {
		c.allocation.failed(c, err)
		return
	}
	b.placed, b.replicas = c.allocation.reviewPlacement(c, runs), b.replicas[:0]
	for _, r := range b.placed {
		for _, d := range r.Disks {
			if cp := c.replicaOn(d); !slices.Contains(b.replicas, cp) {
				cp.wanted = true
				cp.deferred = false
				b.replicas = append(b.replicas, cp)
			}
		}
	}
	b.phase = allocSealing
	c.advanceReplicas()
}

// checkPlacement checks that exactly the extent groups of the batch were placed.
func checkPlacement(batch []block.RunIndex, runs []Run) error {
	if len(runs) != len(batch) {
		return fmt.Errorf("%w: the placement covers %d of %d extent groups", block.ErrInvalid, len(runs), len(batch))
	}
	for _, r := range runs {
		if !slices.Contains(batch, r.Index) || len(r.Disks) == 0 {
			return errNoMembers
		}
	}
	return nil
}

// start allocates the batch once the availability of all its disks is known. A replica that is out, or
// new and unreachable, gets the extent groups when it resyncs. If too few replicas remain, the batch
// fails and is placed again.
func (b *allocation) start(c *Core) {
	var participants []*Copy
	for _, cp := range b.replicas {
		switch {
		case cp.state == replicaSealed && !cp.hasLayout(1): // no record may name a disk that has none itself
			return
		case cp.state == replicaLive, cp.state == replicaResyncing, cp.state == replicaSealed && !cp.inSync():
			participants = append(participants, cp)
		case cp.commitPending: // wait until it is known whether it is marked in
			return
		case cp.recorded && !cp.inSync(): // marked out; its resync creates the extent groups
		case cp.state != replicaUnreachable || !cp.deferred || cp.inSync() && !cp.leaveRefused &&
			c.runs.coveredElsewhere(cp, isComplete):
			return // a seal, a Takeover or a MarkOut comes first
		case cp.inSync() || len(b.replicas) < 2:
			b.failed(c, fmt.Errorf("%w: disk %s: %s", block.ErrUnavailable, cp.Disk, cp.problem))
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
	for _, cp := range participants {
		var runs []block.RunIndex
		for _, r := range b.placed {
			if slices.Contains(r.Disks, cp.Disk) {
				runs = append(runs, r.Index)
			}
		}
		cp.allocate = call{running: true, life: cp.life}
		cp.busy++
		c.act(BirthRuns{Copy: cp, Runs: runs})
	}
}

// minParticipants returns how many disks must allocate an extent group before it is committed: the
// policy's minimum, or fewer if the metadata service has already allowed that by marking replicas out.
func (b *allocation) minParticipants(c *Core, r Run) int {
	n := 0
	for _, d := range r.Disks {
		if cp := c.replicaOn(d); !cp.recorded || cp.inSync() {
			n++
		}
	}
	return max(1, min(n, r.minReplicas()))
}

// dropParticipant drops a failed replica from the batch, if it is not required and enough others
// remain. A disk that is only full must leave two, as when it is marked out.
func (b *allocation) dropParticipant(c *Core, cp *Copy, cause error) bool {
	left := slices.DeleteFunc(slices.Clone(b.participants), func(o *Copy) bool { return o == cp })
	newAndFull := !cp.recorded && errors.Is(cause, block.ErrNoSpace)
	tooFew := func(r Run) bool {
		n := count(left, r)
		return n < b.minParticipants(c, r) || newAndFull && n < 2
	}
	if cp.required() || slices.ContainsFunc(b.placed, tooFew) {
		return false
	}
	b.participants = left
	return true
}

// count returns how many of the replicas an extent group is placed on.
func count(replicas []*Copy, r Run) (n int) {
	for _, cp := range replicas {
		if slices.Contains(r.Disks, cp.Disk) {
			n++
		}
	}
	return n
}

// Allocated takes the result of AllocateGroups.
func (c *Core) Born(cp *Copy, err error) {
	b := &c.allocation
	refused := errors.Is(err, block.ErrNoSpace) || errors.Is(err, block.ErrPrecondition)
	if errors.Is(err, block.ErrTooLarge) || refused && len(b.ahead) > 0 { // the replica stays in service
		c.answered(cp, &cp.allocate, "allocate", nil)
		b.err = err
	} else if !c.answered(cp, &cp.allocate, "allocate", err) && !c.allocation.dropParticipant(c, cp, err) && b.err == nil {
		b.err, b.fullDisk = err, cp.Disk
		if err == nil {
			b.err = fmt.Errorf("%w: disk %s became unreachable", block.ErrUnavailable, cp.Disk)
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
func (b *allocation) command(c *Core) CommitRuns {
	cmd := CommitRuns{Runs: b.placed}
	for _, cp := range b.replicas {
		switch {
		case cp.recorded:
		case slices.Contains(b.participants, cp):
			cmd.Members = append(cmd.Members,
				Membership{Disk: cp.Disk, In: true, Incarnation: cp.seal.Incarnation, Admitted: c.generation})
		default:
			cmd.Members = append(cmd.Members, Membership{Disk: cp.Disk})
		}
	}
	return cmd
}

// committed applies a committed CommitRuns and unblocks the requests that waited for it.
func (b *allocation) committed(c *Core, cmd CommitRuns) {
	for _, m := range cmd.Members {
		c.addReplica(c.replicaOn(m.Disk), m)
	}
	for _, cp := range b.replicas {
		if !slices.Contains(b.participants, cp) {
			c.reseal(cp)
		}
	}
	for _, r := range cmd.Runs {
		c.commitRun(r)
	}
	b.phase, b.full, b.problem = allocIdle, false, ""
	b.preallocation.notBefore = 0
	c.wake(opAllocating)
	b.extendBurst(c)
}

// addReplica records a disk that is new to the volume. It needs no initial sync, because it holds
// no acknowledged data from earlier.
func (c *Core) addReplica(cp *Copy, m Membership) {
	cp.record(m)
	if m.In && cp.state == replicaSealed && cp.seal.Incarnation == m.Incarnation {
		cp.reconciled = c.reconciliation.number
		c.live(cp)
	}
}

// reseal forces another seal of a replica whose extent groups changed after its seal began. Only a seal
// after the commit finds out which extents it lacks.
func (c *Core) reseal(cp *Copy) {
	switch cp.state {
	case replicaSealing:
		cp.seal.outdated = true
	case replicaSealed, replicaResyncing:
		c.lose(cp, errMissedAllocation)
	}
}

func (c *Core) commitRun(r Run) {
	replicas := make([]*Copy, len(r.Disks))
	for i, d := range r.Disks {
		replicas[i] = c.replicaOn(d)
	}
	c.runs.put(r.Index, c.runs.setOf(replicas))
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
			if op.Req.Op.Mutates() && c.runs.touches(op, b.batch) {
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
	for _, run := range b.batch {
		c.runs.put(run, unallocated)
	}
	for _, cp := range b.replicas {
		cp.wanted = false
	}
	var next *Op
	for op := c.lists[opAllocating].head; op != nil; op = next {
		next = op.next
		if err != nil && c.runs.touches(op, b.batch) {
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

// addingReplicas reports whether a pending CommitRuns may already have added disks to the volume.
func (b *allocation) addingReplicas() bool {
	return b.phase == allocProposed &&
		slices.ContainsFunc(b.replicas, func(cp *Copy) bool { return !cp.recorded })
}
