package core

import "slices"

// Stretch is a part of the address space with one answer to where it is.
type Stretch struct {
	Length int64
	Unborn bool
	Member Member // of one copy that serves it; nil: unborn, blocked, being changed, or not known
	Asked  bool   // whether another primary knows better is being asked
}

// Look says where the beginning of [off, end) is, for BLOCK_STATUS.
func (c *Core) Look(off, end int64) Stretch {
	set, stop := c.stretch(off, end)
	changing, stop := c.locks.changes(off, stop)
	s := Stretch{Length: stop - off}
	switch {
	case c.over != nil:
	case set < firstSet:
		s.Unborn = !c.mayBeBorn(set) && c.alone()
		s.Asked = !s.Unborn
	case changing, !c.evening.over(): // it may be undone
	case slices.ContainsFunc(c.runs.set(set).copies, (*Copy).stranded): // no lease will come
	default:
		if cp := c.source(c.runs.set(set), off, stop, nil); cp != nil {
			if s.Asked = !c.unchanged(c.runs.set(set)); !s.Asked {
				s.Member = cp.Member
			}
		}
	}
	return s
}

// Stable returns how many bytes at the start of a range are not being written and are still stored
// on the given member. A run that has migrated away may already be deleted there.
func (c *Core) Stable(off, length int64, on Member) int64 {
	changing, stop := c.locks.changes(off, off+length)
	set, stop := c.stretch(off, stop)
	if changing || !slices.ContainsFunc(c.runs.set(set).copies, func(cp *Copy) bool { return cp.Member == on }) {
		return 0
	}
	return stop - off
}
