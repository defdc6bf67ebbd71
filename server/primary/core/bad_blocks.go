package core

import "github.com/gabion-storage/gabion/internal/block"

// badBlocks tracks a disk's report of bad blocks in a replica; see "Patrol" in CHECKS.md.
type badBlocks struct {
	reported bool // the replica has yet to be asked where they are
	listing  bool // its answer is outstanding
}

// CheckReplica patrols the regions in which a disk has found bad blocks.
func (c *Core) CheckReplica(disk block.DiskID) {
	for _, cp := range c.replicas {
		if cp.Disk == disk {
			cp.badBlocks.reported, c.usedAt = true, c.clock.tick
		}
	}
}

func (k *scrubbing) listBadBlocks(c *Core) {
	for _, cp := range c.replicas {
		if cp.badBlocks.reported && !cp.badBlocks.listing && cp.holdsData() && cp.state == replicaLive && cp.seal.checksums {
			cp.badBlocks = badBlocks{listing: true}
			cp.busy++
			c.act(ListStale{Copy: cp})
		}
	}
}

// badBlocksListed puts the regions at the front of the patrol.
func (k *scrubbing) badBlocksListed(c *Core, cp *Copy, regions []block.ExtentMarks, err error) {
	if cp.badBlocks.listing = false; err != nil { // the disk repeats its report
		return
	}
	k.patrol = k.toPatrol(c, regions, k.patrol)
}
