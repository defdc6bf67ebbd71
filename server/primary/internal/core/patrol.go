package core

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// A patrol checks a list of regions in the background; see "Patrol" in server/primary/CHECKS.md.

// afterReturn is how long a patrol leaves a returning server to the resyncs of other volumes.
const afterReturn = time.Minute

// startPatrol queues the regions that are due. It also asks the replicas that are alone in some run for
// their busy regions, once the previous patrol has ended.
func (c *Core) startPatrol() {
	k := &c.scrub
	if len(k.later) > 0 && c.clock.tick >= k.laterAt {
		c.setPatrol(k.patrol, k.later)
		k.later = nil
	}
	if c.clock.tick < k.patrolAt || len(k.patrol) > 0 {
		return
	}
	k.patrolAt = c.clock.tick + PatrolEvery
	for _, cp := range c.replicas {
		if cp.holdsData() && cp.state == replicaLive && cp.seal.checksums && !c.coveredElsewhere(cp, isComplete) {
			cp.busy++
			c.act(ListStale{Copy: cp})
		}
	}
}

// StaleListed takes the result of ListStale. After an error, the next patrol tries again.
func (c *Core) StaleListed(cp *Copy, regions []block.ExtentMarks, err error) {
	cp.busy--
	c.audit.returned(cp)
	if cp.badBlocks.listing {
		c.badBlocksListed(cp, regions, err)
		return
	}
	if err != nil {
		return
	}
	for _, m := range regions {
		if set := c.runs.committed(m.Extent.RunOf()); set != nil && set.sources() == 1 && m.Regions != 0 {
			c.scrub.patrol = append(c.scrub.patrol, m)
		}
	}
}

func (c *Core) patrolNext() {
	k := &c.scrub
	m := &k.patrol[0]
	some := c.regionBatch(m.Regions)
	off, length := c.regionRange(m.Extent, some)
	if m.Regions &^= some; m.Regions == 0 {
		k.patrol = k.patrol[1:]
	}
	if length > 0 {
		c.startScrubStep(&scrubStep{stores: len(k.patrol) == 0}, off, length)
	}
}

// patrolLater adds regions to the end of the patrol, after afterReturn.
func (c *Core) patrolLater(regions []block.ExtentMarks) {
	c.scrub.later, c.scrub.laterAt = append(c.scrub.later, regions...), c.clock.tick+afterReturn
}

// setPatrol makes the patrol visit each allocated region of two lists once, in their order.
func (c *Core) setPatrol(first, second []block.ExtentMarks) {
	var patrol []block.ExtentMarks
	queued := map[block.ExtentIndex]uint64{}
	for _, m := range slices.Concat(first, second) {
		if m.Regions &^= queued[m.Extent]; m.Regions != 0 && c.runs.committed(m.Extent.RunOf()) != nil {
			queued[m.Extent] |= m.Regions
			patrol = append(patrol, m)
		}
	}
	c.scrub.patrol = patrol
}

// patrolling reports whether a patrol has checks left that it can run.
func (c *Core) patrolling() bool {
	return c.info.Checksums && len(c.scrub.later)+len(c.scrub.patrol)+len(c.scrub.steps) > 0
}
