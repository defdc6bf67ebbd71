package core

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file decides which extent groups are allocated ahead of their first writes. They only ever join a
// batch that a write waits for. See "Allocating ahead" in server/primary/COMMANDS.md.

const (
	burstGap     = time.Second // without an allocation, after which a burst has ended
	freeJumps    = 5           // in a burst, that allocate nothing ahead; mkfs makes fewer
	aheadPerJump = 32          // extent groups that each further jump allocates ahead
)

// burst describes the extent groups that writes have allocated in quick succession.
type burst struct {
	until           time.Duration // when it ends, unless another extent group is allocated
	lowest, highest block.GroupIndex
	last            block.GroupIndex
	// jumps counts the extent groups that lay before their predecessor by more than a quarter of the burst's
	// span. About two in seven random writes do. Ascending writes do not, even if slightly reordered.
	jumps int
	ahead int // extent groups that were allocated ahead
}

// add records an extent group that was allocated for a write.
func (b *burst) add(group block.GroupIndex, now time.Duration) {
	if now >= b.until {
		*b = burst{lowest: group, highest: group, last: group}
	}
	b.lowest, b.highest = min(b.lowest, group), max(b.highest, group)
	if group+(b.highest-b.lowest)/4 < b.last {
		b.jumps++
	}
	b.last, b.until = group, now+burstGap
}

// allowance returns how many more extent groups may be allocated ahead.
func (b *burst) allowance(now time.Duration) int {
	if now >= b.until {
		return 0
	}
	return max(0, b.jumps-freeJumps)*aheadPerJump - b.ahead
}

// groupsAhead chooses the unallocated extent groups that join the batch, from within the burst's span.
// They follow the batch's first group, so the remaining gaps stay scattered and writes to them still jump.
func (b *allocation) groupsAhead(c *Core) (groups []block.GroupIndex) {
	burst, batch := &b.burst, b.batch
	limit := min(burst.allowance(c.clock.tick), MaxGroupsPerAllocation-len(batch))
	if limit == 0 || c.info.Preallocate || !b.mayAllocateAhead(c) {
		return nil
	}
	span, first := burst.highest-burst.lowest+1, max(batch[0], burst.lowest)-burst.lowest
	for i := block.GroupIndex(0); i < span && len(groups) < limit; i++ {
		if group := burst.lowest + (first+i)%span; c.groups.at(group) == unallocated {
			groups = append(groups, group)
		}
	}
	return groups
}

// mayAllocateAhead reports whether the volume is healthy and has no work that more extent groups would
// add to.
func (b *allocation) mayAllocateAhead(c *Core) bool {
	return c.Active() && !c.shortage.on && len(c.cloning.wanted) == 0 &&
		c.migration.phase == migrationIdle && !c.migration.due &&
		!slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.groups > 0 && !takesGroupsAhead(rep) })
}

func takesGroupsAhead(rep *Replica) bool { return rep.inSync() && isComplete(rep) && !rep.room.full }

// reviewPlacement returns the placed extent groups to allocate. It drops those ahead unless the whole
// batch is on healthy replicas of the volume, whose leases will cover them while the commit is pending.
func (b *allocation) reviewPlacement(c *Core, groups []ExtentGroup) []ExtentGroup {
	unfit := func(disk block.DiskID) bool {
		return !slices.ContainsFunc(c.replicas, func(rep *Replica) bool { return rep.Disk == disk && takesGroupsAhead(rep) })
	}
	if len(b.ahead) == 0 ||
		b.mayAllocateAhead(c) && !slices.ContainsFunc(groups, func(r ExtentGroup) bool { return slices.ContainsFunc(r.Disks, unfit) }) {
		return groups
	}
	b.ahead = nil
	return slices.DeleteFunc(groups, func(r ExtentGroup) bool { return !slices.Contains(b.batch, r.Index) })
}

// proposesAhead reports whether extent groups may be committed that no request waits for.
func (b *allocation) proposesAhead() bool { return b.phase == allocProposed && len(b.ahead) > 0 }

// extendBurst adds the committed batch to the burst.
func (b *allocation) extendBurst(c *Core) {
	b.burst.ahead += len(b.ahead)
	for _, group := range b.batch {
		b.burst.add(group, c.clock.tick)
	}
	if len(b.ahead) > 0 {
		// Writes may have asked for some of the extent groups meanwhile.
		b.wanted = slices.DeleteFunc(b.wanted, func(r block.GroupIndex) bool { return c.groups.at(r) != wanted })
		b.ahead = nil
		c.wake(opBlocked)
	}
}

// retryWithoutAhead ends the burst and returns a failed batch without a report or a delay, because
// the extent groups ahead may be what failed.
func (b *allocation) retryWithoutAhead(c *Core) {
	b.ahead, b.burst = nil, burst{}
	c.wake(opBlocked)
	b.returnBatch(c, nil)
}
