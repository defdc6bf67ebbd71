package core

import "github.com/gabion-storage/gabion/internal/block"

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
			rep.busy++
			c.act(ListStale{Replica: rep})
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
