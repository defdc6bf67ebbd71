package core

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// damageEvery is the shortest interval between two batches of events about damaged data.
const damageEvery = 5 * time.Second

// damage collects findings, so that a badly damaged disk does not flood the event history.
type damage struct {
	pending   []Finding
	notBefore time.Duration
	// unreadable counts, by extent group, the attempts to copy it that unreadable blocks have failed.
	unreadable map[block.GroupIndex]int
}

func (d *damage) noteUnreadable(group block.GroupIndex) {
	if d.unreadable == nil {
		d.unreadable = map[block.GroupIndex]int{}
	}
	d.unreadable[group]++
}

// AddFinding adds the blocks of f to a list that has one entry per type and disk.
func AddFinding(list []Finding, f Finding) []Finding {
	i := slices.IndexFunc(list, func(o Finding) bool { return o.Type == f.Type && o.Disk == f.Disk })
	if i < 0 {
		return append(list, f)
	}
	list[i].Blocks += f.Blocks
	return list
}

func (d *damage) note(c *Core, findings []Finding) {
	for _, f := range findings {
		d.pending = AddFinding(d.pending, f)
	}
	d.report(c)
}

// report publishes the pending findings if they are due, or the core has ended.
func (d *damage) report(c *Core) {
	if len(d.pending) == 0 || c.clock.tick < d.notBefore && c.over == nil {
		return
	}
	for _, f := range d.pending {
		blocks := text.Count(int(f.Blocks), "block")
		switch f.Type {
		case EventBlocksRepaired:
			c.report(f.Type, f.Disk, "repaired %s that disk %s had corrupted, the first at offset %d", blocks, f.Disk, f.First)
		case EventChecksumsRebuilt:
			c.report(f.Type, f.Disk, "rebuilt the checksums of %s after damage to head.sum on disk %s, the first at offset %d", blocks, f.Disk, f.First)
		case EventBlocksOutvoted:
			c.report(f.Type, f.Disk, "other replicas overruled disk %s in %s, the first at offset %d; its content was saved in minority.img first",
				f.Disk, blocks, f.First)
		case EventBlocksUnverified:
			c.report(f.Type, f.Disk, "accepted %s of disk %s that no checksum and no other replica confirms, the first at offset %d; "+
				"after a crash or a failed write, a recent write looks the same as damage", blocks, f.Disk, f.First)
		case EventBlocksLost:
			c.report(f.Type, f.Disk, "no replica has the content of %s, the first at offset %d; reading such a block fails until it is overwritten", blocks, f.First)
		case EventReplicasDisagree:
			c.report(f.Type, f.Disk, "the replicas differ without a majority in %s, the first at offset %d; none was overwritten", blocks, f.First)
		}
	}
	d.pending, d.notBefore = nil, c.clock.tick+damageEvery
}
