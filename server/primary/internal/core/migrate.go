package core

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// move is how far a run has come on its way from a disk that leaves to another
// one. There is one at a time. Nothing of it is recorded before the run is whole
// there: if it ends early the run is where it was, and the new disk forgets it.
type move struct {
	phase movePhase
	run   Run   // as it is to be
	was   Run   // as it is
	from  *Copy // that it leaves
	to    *Copy // the guest on the new disk

	due      bool          // a copy with runs leaves
	rest     time.Duration // nothing begins before this Tick
	attempts int           // in a row, that failed
	trouble  string        // why the last one did
}

type movePhase uint8

const (
	moveIdle     movePhase = iota
	movePlacing            // ReplaceDisk is under way
	moveSealing            // the new disk is made ready
	moveArriving           // Arrive is under way
	moveCopying            // the guest joins, or is being taken in
)

// settleMove goes on with the move, or begins the next.
func (c *Core) settleMove() {
	m := &c.moving
	switch m.phase {
	case moveIdle:
		// The reconciliation goes first, unless it may be waiting for the space that the move frees.
		if m.due && c.serving && c.handover == notBegun && c.now >= m.rest && (c.evening.over() || c.short.on) {
			c.startMove()
		}
	case moveSealing:
		c.receive()
	case moveCopying:
		if !m.to.pledged && !c.elsewhere(m.to, isComplete) { // others may move theirs meanwhile
			c.lose(m.to, errNoSource)
		}
		if m.to.state == copyAway && !m.to.pledged { // else a command may have taken it in
			c.moveFailed(m.to.problem)
		}
	}
}

// startMove asks for another place for the run that has the fewest copies, of those that lie on a disk that leaves.
func (c *Core) startMove() {
	m := &c.moving
	best, fewest := block.RunIndex(0), 0
	for r, set := range c.runs.all() {
		live := 0
		for _, cp := range set.copies {
			if cp.isMember() && isComplete(cp) {
				live++
			}
		}
		if live == 0 || !slices.ContainsFunc(set.copies, func(cp *Copy) bool { return cp.leaving }) {
			continue
		}
		next := m.attempts > 0 && r > m.was.Index // there may be a place for it, if there was none for the last one
		if next || fewest == 0 || live < fewest {
			best, fewest = r, live
		}
		if next {
			break
		}
	}
	if fewest == 0 { // the others must come back first
		m.due = slices.ContainsFunc(c.copies, func(cp *Copy) bool { return cp.leaving && cp.runs > 0 })
		m.rest = c.now + joinRest
		return
	}
	m.was = Run{Index: best}
	for _, cp := range c.runs.set(c.runs.at(best)).copies {
		m.was.Disks = append(m.was.Disks, cp.Disk)
	}
	m.phase = movePlacing
	c.act(Replace{Run: best})
}

// Replaced answers Replace.
func (c *Core) Replaced(run Run, err error) {
	m := &c.moving
	if c.over != nil {
		c.act(MoveOver{})
		return
	}
	if err != nil {
		c.moveFailed(err.Error())
		return
	}
	if run.Index == m.was.Index && slices.Equal(run.Disks, m.was.Disks) { // nothing leaves any more
		m.due, m.phase = false, moveIdle
		c.act(MoveOver{})
		c.reads.want()
		return
	}
	from, to := only(m.was.Disks, run.Disks), only(run.Disks, m.was.Disks)
	if run.Index != m.was.Index || len(run.Disks) != len(m.was.Disks) || len(from) != 1 || len(to) != 1 {
		c.moveFailed(fmt.Sprintf("the placement of run %d is not one disk other than before", m.was.Index))
		return
	}
	host := c.copyOn(to[0])
	host.held = false
	if host.guest == nil {
		host.guest = &Copy{Disk: host.Disk, host: host, life: 1}
		c.copies = append(c.copies, host.guest)
	}
	m.run, m.from, m.to, m.phase = run, c.copyOn(from[0]), host.guest, moveSealing
}

// only lists what is in a and not in b.
func only(a, b []block.DiskID) []block.DiskID {
	return slices.DeleteFunc(slices.Clone(a), func(d block.DiskID) bool { return slices.Contains(b, d) })
}

// receive has the run arrive as soon as the new disk can take it.
func (c *Core) receive() {
	to := c.moving.to
	host := to.host
	switch {
	case host.state == copyAway && host.held:
		c.moveFailed(host.problem)
	case host.recorded && !host.isMember(): // it has to come back first
		c.moveFailed(fmt.Sprintf("disk %s is out of the volume", host.Disk))
	case host.state != copyLive && (host.state != copySealed || host.recorded), !host.settled(), to.busy > 0:
	default:
		to.Member, to.near, to.fenced, to.size, to.state = host.Member, host.near, true, host.size, copySealed
		to.sealed.Incarnation = host.sealed.Incarnation
		to.birth = call{running: true, life: to.life}
		to.busy++
		c.moving.phase = moveArriving
		c.act(ArriveRun{Copy: to, Run: c.moving.run.Index})
	}
}

// Arrived answers ArriveRun. From now on the guest takes every write, and is given what was written before.
func (c *Core) Arrived(cp *Copy, err error) {
	m := &c.moving
	ok := c.answered(cp, &cp.birth, "arrive", err)
	if c.over != nil {
		return
	}
	m.phase = moveCopying
	if !ok {
		if cp.state != copyAway { // want of space: there is another disk
			c.lose(cp, err)
		}
		return
	}
	copies := slices.Clone(c.runs.set(c.runs.at(m.was.Index)).copies)
	c.runs.put(m.was.Index, c.runs.setOf(append(copies, cp)))
	cp.join = new(join)
	c.mirror(cp)
}

// everywhere are all regions of the run that is moved: what the new disk has of it is nothing, whatever its marks say.
func (c *Core) everywhere() (marks []block.ExtentMarks) {
	first := c.moving.run.Index.First()
	for x := first; x < first+block.ExtentsPerRun && int64(x)*c.geometry.ExtentSize < c.info.Size; x++ {
		marks = append(marks, block.ExtentMarks{Extent: x, Regions: ^uint64(0)})
	}
	return marks
}

// mayDiffer reports whether the replicas that a move leaves in place may differ from its source in
// a range. The new replica then needs dirty bits there even if it has nothing to copy: the only
// record of a trim may be on the disk that leaves.
func (c *Core) mayDiffer(m *mend, set *copySet, off, end int64) bool {
	return m.overtook || c.torn || !c.evening.over() || slices.ContainsFunc(set.copies, func(cp *Copy) bool {
		return cp != m.joiner && cp != c.moving.from && !cp.tells(c.geometry, off, end)
	})
}

// moveRun is the command that makes the guest's disk one of the run's.
func (c *Core) moveRun() MoveRun {
	cmd, host := MoveRun{Run: c.moving.run}, c.moving.to.host
	if !host.recorded {
		cmd.Members = []Membership{{Disk: host.Disk, In: true, Incarnation: host.sealed.Incarnation, Admitted: c.generation}}
	}
	return cmd
}

// moved is the end of a move: the guest's copy is its host's.
func (c *Core) moved(cmd MoveRun) {
	m := &c.moving
	to, from := m.to, m.from
	host := to.host
	for _, mb := range cmd.Members {
		c.becomes(host, mb)
	}
	c.commitRun(cmd.Run)
	host.unsettled = append(host.unsettled, cmd.Run.Index)
	if to.state == copyJoining {
		to.adopted, to.heir = to.life, host.life
	} else { // it went away while it was being taken in: what it is still asked for proves nothing, and only a seal from now on tells what it lacks
		to.adopted, to.heir = to.life-1, host.life-1
		c.missed(host)
	}
	from.membership.Moved = c.generation
	if from.state >= copySealed {
		from.unsettled, from.since = append(from.unsettled, cmd.Run.Index), c.epoch
	} else {
		c.missed(from) // its seal may be under way
	}
	c.endMove()
	m.attempts, m.trouble, m.rest = 0, "", c.now
}

// moveFailed leaves the run where it was.
func (c *Core) moveFailed(why string) {
	m := &c.moving
	if m.phase == moveCopying {
		c.commitRun(m.was)
		if host := m.to.host; host.state >= copySealed {
			host.unsettled = append(host.unsettled, m.was.Index)
		}
	}
	c.endMove()
	m.trouble, m.rest = why, c.now+joinRest<<min(m.attempts, longestRest)
	m.attempts++
}

func (c *Core) endMove() {
	m := &c.moving
	if to := m.to; to != nil {
		to.state, to.join, to.pledged, to.promise = copyAway, nil, false, 0
		to.life++
		c.examineSyncing(to)
	}
	m.phase, m.from, m.to = moveIdle, nil, nil
	c.act(MoveOver{})
	c.wake(opBlocked)
}

// isMoving reports whether a command that gives a copy another run may be under way.
func (c *Core) isMoving(cp *Copy) bool {
	if c.cmd == nil {
		return false
	}
	_, ok := c.cmd.cmd.(MoveRun)
	return ok && c.moving.to != nil && (cp == c.moving.to || cp == c.moving.to.host)
}
