package core

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// Stretch is a range with a single answer to BLOCK_STATUS. Unallocated means that the range
// has no replicas yet.
type Stretch struct {
	Length      int64
	Unallocated bool
	Handle      replicaio.Replica // the replica to ask; nil if unallocated, blocked, being written, not restored or unknown
	Asked       bool              // a lease was requested; call Look again when it arrives
}

// Look describes the first stretch of [off, end) for BLOCK_STATUS.
func (c *Core) Look(off, end int64) Stretch {
	set, stop := c.groups.stretch(off, end)
	changing, stop := c.locks.changes(off, stop)
	missing := false
	for lack := range c.restore.missing.In(block.Range{Offset: off, Length: stop - off}) {
		if missing, stop = lack.Offset == off, lack.Offset; missing {
			stop = lack.End()
		}
		break
	}
	s := Stretch{Length: stop - off}
	switch {
	case c.over != nil, missing:
	case set < firstSet:
		s.Unallocated = !c.allocation.mayBeAllocated(set) && c.leases.solePrimary(c, c.arrival())
		s.Asked = !s.Unallocated
	case changing, !c.reconciliation.finished(), c.groups.set(set).awaitsReconciliation():
		// The content may still be undone.
	case c.groups.set(set).hasStranded(): // no lease will come
	default:
		if rep := c.readSource(c.groups.set(set), off, stop, nil); rep != nil {
			if s.Asked = !c.leases.cover(c, c.groups.set(set), c.arrival()); !s.Asked {
				s.Handle = rep.Handle
			}
		}
	}
	return s
}

// Stable returns how many bytes at the start of a range are not being written and are still stored
// on the given replica. An extent group that has migrated away may already be deleted there.
func (c *Core) Stable(off, length int64, on replicaio.Replica) int64 {
	changing, stop := c.locks.changes(off, off+length)
	set, stop := c.groups.stretch(off, stop)
	if changing || !slices.ContainsFunc(c.groups.set(set).replicas, func(rep *Replica) bool { return rep.Handle == on && rep.host == nil }) {
		return 0
	}
	return stop - off
}
