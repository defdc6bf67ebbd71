package core

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// patience is how many ticks an open waits for members that are away, if only
// they may have what the others lost.
const patience = 25

// whole reports whether a sealed member has all that was acknowledged, or seen by a reader.
func (c *Core) whole(cp *Copy) bool {
	return cp.state == copySealed && len(cp.sealed.Lost) == 0 && !cp.suspect() && !c.mayLack(cp)
}

// elsewhere reports whether each run on a member is also on another one of which
// ok holds. A member without runs holds nothing that others must have.
func (c *Core) elsewhere(cp *Copy, ok func(*Copy) bool) bool {
	return !c.runs.some(func(copies []*Copy) bool {
		return slices.Contains(copies, cp) && !slices.ContainsFunc(copies, func(o *Copy) bool { return o != cp && o.isMember() && ok(o) })
	})
}

// takeover records who is in from now on, as one command: whoever lacks what
// others have goes out; so does who is away, if others can do without. Where no
// member has everything, the cache epoch rises: then it does not matter which of
// several contents the evening makes the one.
func (c *Core) takeover() Takeover {
	cmd := Takeover{Members: c.memberList()}
	for _, cp := range c.copies {
		if cp.state == copySealed && cp.isMember() && !cp.suspect() && c.mayHaveLost(cp) && !c.elsewhere(cp, c.has) {
			cmd.RaiseCacheEpoch = true
		}
	}
	return cmd
}

// has reports whether a member is, or is about to be, in service with all that was acknowledged.
func (c *Core) has(cp *Copy) bool {
	return (cp.state == copyLive || cp.state == copyAdmitted) && len(cp.sealed.Lost) == 0 || c.whole(cp)
}

// goes reports whether a member is to go out by a takeover: because others have
// more than it, or, at an open, because it is away and they are not.
func (c *Core) goes(cp *Copy) bool {
	switch {
	case c.whole(cp):
		return false
	case c.opened:
		return cp.state == copySealed && c.elsewhere(cp, c.has)
	case c.elsewhere(cp, c.whole):
		return true
	}
	sealed := func(o *Copy) bool { return o.state == copySealed && !o.suspect() && len(o.sealed.Lost) == 0 }
	return !sealed(cp) && c.elsewhere(cp, sealed)
}

// memberList is every member in order of Disk, as a takeover now would record them.
func (c *Core) memberList() []Membership {
	var list []Membership
	for _, cp := range c.copies {
		if !cp.recorded {
			continue
		}
		m := cp.membership
		switch {
		case !m.In:
		case c.goes(cp):
			m.In = false
		case cp.state == copySealed && !cp.suspect():
			m = Membership{Disk: cp.Disk, In: true, Incarnation: cp.sealed.Incarnation, Admitted: c.generation, Moved: m.Moved}
		}
		list = append(list, m)
	}
	slices.SortFunc(list, func(a, b Membership) int { return a.Disk.Compare(b.Disk.UUID) })
	return list
}

// takeoverDue reports whether members wait to be admitted. The first takeover
// waits until every member has answered its seal, or failed to.
func (c *Core) takeoverDue() bool {
	due := !c.opened
	for _, cp := range c.copies {
		switch {
		case !cp.isMember():
		case cp.state == copySealed && !cp.suspect():
			if c.mayHaveLost(cp) && c.hopes(cp) && c.ticks-cp.sealedAt < patience {
				return false
			}
			due = true
		case !c.opened && cp.state != copySealed && cp.problem == "": // it has not failed yet
			return false
		}
	}
	return due
}

// hopes reports whether what a member may have lost could only be on one that is away.
func (c *Core) hopes(cp *Copy) bool {
	return c.runs.some(func(copies []*Copy) bool {
		return slices.Contains(copies, cp) && !slices.ContainsFunc(copies, func(o *Copy) bool { return o.isMember() && c.has(o) }) &&
			slices.ContainsFunc(copies, func(o *Copy) bool { return o.isMember() && o.state <= copySealing })
	})
}

// takenOver admits the members that are still as the takeover names them. If
// the cache epoch rose, older sessions end first.
func (c *Core) takenOver(cmd Takeover, epoch block.CacheEpoch) {
	c.opened = true
	if epoch > c.info.CacheEpoch {
		c.info.CacheEpoch = epoch
		c.report("CacheEpochRaised", block.DiskID{}, "acknowledged data that was never flushed may be lost; clients of before are refused")
		c.raiseEpoch()
	}
	for _, m := range cmd.Members {
		cp := c.copyOn(m.Disk)
		left := cp.isMember() && !m.In
		cp.record(m)
		switch {
		case left:
			c.reportLeft(cp)
		case m.In && cp.state == copySealed && cp.sealed.Incarnation == m.Incarnation && m.Admitted == c.generation:
			cp.state, c.evening.due = copyAdmitted, true
			c.compareAnew(cp)
			c.joinAnew(cp)
		case m.In && cp.state == copySealed && cp.suspect():
			c.fromThePast(cp)
		}
	}
	c.wake(opBlocked)
}

// compareAnew has an admitted copy compared with the others, and with those that are away when they come back as they were:
// they may have what it has lost.
func (c *Core) compareAnew(cp *Copy) {
	cp.even = 0
	for _, o := range c.copies {
		if o.isMember() && o.state < copyAdmitted && c.share(o, cp) {
			o.even = 0
		}
	}
}

// shares reports whether another member holds runs that this one holds.
func (c *Core) shares(cp *Copy) bool {
	return slices.ContainsFunc(c.copies, func(o *Copy) bool { return o != cp && o.isMember() && c.share(cp, o) })
}

// fromThePast leaves a member aside whose disk does not know the generation it was
// admitted in, and whose runs no other member has.
func (c *Core) fromThePast(cp *Copy) {
	cp.state = copyAway
	c.letGo(cp.Member)
	c.unreachable(cp, fmt.Errorf("%w: the disk was put back from an older copy of itself: its data is of generation %d, and it was admitted in %d",
		block.ErrPrecondition, cp.sealed.Generation, cp.membership.Admitted))
}

// mayLack reports whether a sealed copy may have lost what it had: the disk's host
// or its open instance ended since it was admitted, and it does not know all it
// holds to be flushed. A copy without committed runs never had any.
func (c *Core) mayLack(cp *Copy) bool {
	return cp.runs > 0 && cp.sealed.Incarnation.Since(cp.membership.Incarnation) == block.Rebooted &&
		(cp.sealed.Unflushed || len(cp.sealed.Lost) > 0)
}

// mayHaveLost reports whether something that a client was told may be among that.
// With write-through nobody hears of what is not synced, and what is undone stays so.
func (c *Core) mayHaveLost(cp *Copy) bool { return !c.info.WriteThrough && c.mayLack(cp) }
