package core

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// A patrol checks a list of regions in the background; see "Patrol" in server/primary/CHECKS.md.

// afterReturn is how long a patrol leaves a returning server to the resyncs of other volumes.
const afterReturn = time.Minute

// startPatrol asks the replicas that are alone in some extent group for their busy regions, once the
// previous patrol has ended.
func (k *scrubbing) startPatrol(c *Core) {
	if c.clock.tick < k.patrolAt || len(k.patrol) > 0 {
		return
	}
	k.patrolAt = c.clock.tick + PatrolEvery
	for _, rep := range c.replicas {
		if rep.holdsData() && rep.state == replicaLive && rep.seal.checksums && !c.groups.coveredElsewhere(rep, isComplete) {
			c.actOn(ListStale{Replica: rep}, rep)
		}
	}
}

// StaleListed takes the result of ListStale. After an error, the next patrol tries again.
func (c *Core) StaleListed(rep *Replica, regions []block.DirtyExtent, err error) {
	c.actionEnded(rep)
	if rep.badBlocks.listing {
		c.scrub.badBlocksListed(c, rep, regions, err)
		return
	}
	if err != nil {
		return
	}
	for _, m := range regions {
		if set := c.groups.committed(m.Extent.GroupOf()); set != nil && set.sources() == 1 && m.Regions != 0 {
			c.scrub.patrol = append(c.scrub.patrol, m)
		}
	}
}

// patrolNext starts a step in the first regions of a list, which is not empty, and returns the rest.
func (k *scrubbing) patrolNext(c *Core, list []block.DirtyExtent) []block.DirtyExtent {
	m := &list[0]
	some := c.regionBatch(m.Regions)
	off, length := c.regionRange(m.Extent, some)
	if m.Regions &^= some; m.Regions == 0 {
		list = list[1:]
	}
	if length > 0 {
		k.startStep(c, &scrubStep{stores: len(list) == 0}, off, length)
	}
	return list
}

// noteUncertain queues the regions in which a replica that has rejoined has uncertain checksums.
func (k *scrubbing) noteUncertain(c *Core, regions []block.DirtyExtent) {
	if len(regions) > 0 {
		k.uncertain, k.uncertainAt = k.toPatrol(c, k.uncertain, regions), c.clock.tick+afterReturn
	}
}

// toPatrol returns each allocated region of two lists once, in their order.
func (k *scrubbing) toPatrol(c *Core, first, second []block.DirtyExtent) (list []block.DirtyExtent) {
	queued := map[block.ExtentIndex]uint64{}
	for _, m := range slices.Concat(first, second) {
		if m.Regions &^= queued[m.Extent]; m.Regions != 0 && c.groups.committed(m.Extent.GroupOf()) != nil {
			queued[m.Extent] |= m.Regions
			list = append(list, m)
		}
	}
	return list
}

// patrolling reports whether a patrol has checks left that it can run.
func (k *scrubbing) patrolling(c *Core) bool {
	return c.info.Checksums && len(k.uncertain)+len(k.patrol)+len(k.steps) > 0
}

// badBlocks tracks a disk's report of bad blocks in a replica; see "Patrol" in CHECKS.md.
type badBlocks struct {
	reported bool // the replica has yet to be asked where they are
	listing  bool // its answer is outstanding
}

// CheckReplica patrols the regions in which a disk has found bad blocks.
func (c *Core) CheckReplica(disk block.DiskID) {
	for _, rep := range c.replicas {
		if rep.Disk == disk {
			rep.badBlocks.reported, c.usedAt = true, c.clock.tick
		}
	}
}

func (k *scrubbing) listBadBlocks(c *Core) {
	for _, rep := range c.replicas {
		if rep.badBlocks.reported && !rep.badBlocks.listing && rep.holdsData() && rep.state == replicaLive && rep.seal.checksums {
			rep.badBlocks = badBlocks{listing: true}
			c.actOn(ListStale{Replica: rep}, rep)
		}
	}
}

// badBlocksListed puts the regions at the front of the patrol.
func (k *scrubbing) badBlocksListed(c *Core, rep *Replica, regions []block.DirtyExtent, err error) {
	if rep.badBlocks.listing = false; err != nil { // the disk repeats its report
		return
	}
	k.patrol = k.toPatrol(c, regions, k.patrol)
}
