package core

import (
	"slices"

	"github.com/gabion-storage/gabion/server/replica/member"
)

// Stretch is a range with a single answer to BLOCK_STATUS. Unallocated means that the range
// has no replicas yet.
type Stretch struct {
	Length int64
	Unborn bool
	Member member.Replica // the replica to ask; nil if unallocated, blocked, being written or unknown
	Asked  bool           // a lease was requested; call Look again when it arrives
}

// Look describes the first stretch of [off, end) for BLOCK_STATUS.
func (c *Core) Look(off, end int64) Stretch {
	set, stop := c.runs.stretch(off, end)
	changing, stop := c.locks.changes(off, stop)
	s := Stretch{Length: stop - off}
	switch {
	case c.over != nil:
	case set < firstSet:
		s.Unborn = !c.allocation.mayBeAllocated(set) && c.leases.solePrimary(c, c.arrival())
		s.Asked = !s.Unborn
	case changing, !c.reconciliation.finished(), c.runs.set(set).awaitsReconciliation():
		// The content may still be undone.
	case c.runs.set(set).hasStranded(): // no lease will come
	default:
		if cp := c.readSource(c.runs.set(set), off, stop, nil); cp != nil {
			if s.Asked = !c.leases.cover(c, c.runs.set(set), c.arrival()); !s.Asked {
				s.Member = cp.Member
			}
		}
	}
	return s
}

// Stable returns how many bytes at the start of a range are not being written and are still stored
// on the given replica. An extent group that has migrated away may already be deleted there.
func (c *Core) Stable(off, length int64, on member.Replica) int64 {
	changing, stop := c.locks.changes(off, off+length)
	set, stop := c.runs.stretch(off, stop)
	if changing || !slices.ContainsFunc(c.runs.set(set).replicas, func(cp *Copy) bool { return cp.Member == on && cp.host == nil }) {
		return 0
	}
	return stop - off
}
