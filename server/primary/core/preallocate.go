package core

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file allocates the extent groups of a preallocated volume that no write has asked for. The disks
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
