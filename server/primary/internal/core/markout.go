package core

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
)

// leaver is a member that others can do without and that holds them up: it is
// away, came back as another incarnation, or has lost extents. Out it misses nothing
// that its marks and theirs do not tell, and joins again.
func (c *Core) leaver() (cmd Leave, ok bool) {
	for _, cp := range c.copies {
		if !cp.isMember() || isComplete(cp) || cp.state == copyAdmitted || !c.elsewhere(cp, isComplete) {
			continue
		}
		restarted := cp.state == copySealed || cp.state == copyLive
		if restarted || !cp.kept {
			return Leave{Disk: cp.Disk, Restarted: restarted}, true
		}
	}
	return Leave{}, false
}

// mustKeep takes note of a refusal to let a member go: the volume waits for it,
// and asks again with the next retry. Other commands are not held up by that.
func (c *Core) mustKeep() bool {
	l, ok := c.cmd.cmd.(Leave)
	if ok {
		c.copyOn(l.Disk).kept, c.cmd = true, nil
	}
	return ok
}

// isLeaving reports whether a command that takes a member out may be under way.
func (c *Core) isLeaving(cp *Copy) bool {
	if c.cmd == nil {
		return false
	}
	l, ok := c.cmd.cmd.(Leave)
	return ok && l.Disk == cp.Disk
}

// left lets go who waited for a member.
func (c *Core) left(disk block.DiskID) {
	cp := c.copyOn(disk)
	cp.membership.In, cp.even, cp.kept = false, 0, false
	c.reportLeft(cp)
	if cp.state == copyLive { // without the extents that it lost, which it is given as it joins
		c.lose(cp, errLacks)
	}
	c.wake(opBlocked)
}

var errLacks = fmt.Errorf("%w: it has lost extents that others have", block.ErrUnavailable)

func (c *Core) reportLeft(cp *Copy) {
	cp.reported = false
	why := cp.problem
	if why == "" {
		why = "it restarted"
	}
	c.report(EventMemberLeft, cp.Disk, "the copy on this disk does not count until it has caught up: %s", why)
}
