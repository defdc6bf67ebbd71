package core

import (
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// join is how far a copy that is out has come on its way in. Nothing of it is
// recorded: if it ends early the copy is out as before, and what it lacks is still marked.
type join struct {
	phase joinPhase
	after block.Sequence      // mutations up to here were not sent to it
	marks []block.ExtentMarks // to compare, from next on
	next  int
	// Mends, regions in all and compared, bytes that had to be given to it.
	running, total, done int
	moved                int64
}

type joinPhase uint8

const (
	joinRestoring joinPhase = iota // its marks are made to tell what it lacks
	joinSettling                   // older mutations end
	joinReading                    // marks are read
	joinComparing
	joinSyncing // everything is there: its last sync
	joinDone    // to be taken in
)

const joinAhead = 4 // mends at a time

var (
	errNoSource    = errors.New("what it lacks cannot be read from any member")
	errOtherSource = errors.New("the member that it was compared with restarted")
)

// The pause after an attempt that failed grows, since each compares anew.
const (
	joinRest    = time.Second
	longestRest = 5 // times doubled
)

// joinFailed notes why an attempt ended, and when the next may begin.
func (c *Core) joinFailed(cp *Copy, err error) {
	if errors.Is(err, errMissedBirth) {
		return
	}
	cp.rest, cp.trouble = c.now+joinRest<<min(cp.attempts, longestRest), err.Error()
	cp.attempts++
}

// sources are the members that share runs with a copy; ok if each of its runs is on one that serves.
func (c *Core) sources(cp *Copy) (list []*Copy, ok bool) {
	for _, o := range c.copies {
		if o != cp && o.isMember() && o.state == copyLive && c.share(cp, o) {
			list = append(list, o)
		}
	}
	return list, c.elsewhere(cp, isComplete)
}

func (c *Core) share(a, b *Copy) bool {
	return c.runs.some(func(copies []*Copy) bool { return slices.Contains(copies, a) && slices.Contains(copies, b) })
}

// startJoin begins when there is somebody to join.
func (c *Core) startJoin(cp *Copy) {
	if !c.elsewhere(cp, isComplete) || !c.serving || cp.join != nil {
		return
	}
	cp.join = new(join)
	if len(cp.sealed.Lost) == 0 && !cp.suspect() {
		c.mirror(cp)
		return
	}
	cp.birth = call{running: true, life: cp.life}
	cp.busy++
	c.act(RestoreRuns{Copy: cp, Runs: c.unmarked(cp)})
}

// unmarked are the runs of which a copy's marks do not tell what it lacks.
func (c *Core) unmarked(cp *Copy) (runs []block.RunIndex) {
	if cp.suspect() {
		return c.runs.born(cp)
	}
	for _, x := range cp.sealed.Lost {
		if n := len(runs); n == 0 || runs[n-1] != x.RunOf() {
			runs = append(runs, x.RunOf())
		}
	}
	return runs
}

// Restored answers RestoreRuns.
func (c *Core) Restored(cp *Copy, err error) {
	if c.answered(cp, &cp.birth, "restore", err) {
		cp.sealed.Lost = nil
		c.mirror(cp)
	} else if cp.join != nil { // want of space passes
		c.lose(cp, fmt.Errorf("restore: %w", err))
	}
}

// mirror lets the copy have every mutation that begins from now on.
func (c *Core) mirror(cp *Copy) {
	cp.state = copyJoining
	cp.join.phase, cp.join.after = joinSettling, c.sequence
}

// settleJoins moves each joining copy on.
func (c *Core) settleJoins() {
	for _, cp := range c.copies {
		if cp.state != copyJoining {
			continue
		}
		j := cp.join
		switch j.phase {
		case joinSettling:
			// The marks of a write may be made only just before it lands.
			of, ok := c.sources(cp)
			if !ok || c.runsSince(j.after) {
				break
			}
			if j.phase = joinReading; cp.host != nil {
				c.joinMarked(cp, c.everywhere())
			} else {
				c.readMarks(cp, append(of, cp))
			}
		case joinComparing:
			c.compareAhead(cp)
		}
	}
}

// runsSince reports whether a mutation up to a sequence number is not done.
func (c *Core) runsSince(upto block.Sequence) bool {
	for _, s := range []opState{opRunning, opMending} {
		op := c.lists[s].head
		for op != nil && op.first == 0 { // a read
			op = op.next
		}
		if op != nil && op.first <= upto {
			return true
		}
	}
	return false
}

// joinMarked takes what is to be compared.
func (c *Core) joinMarked(cp *Copy, marks []block.ExtentMarks) {
	j := cp.join
	if cp.state != copyJoining || j.phase != joinReading {
		return
	}
	j.phase = joinComparing
	j.marks = slices.DeleteFunc(marks, func(m block.ExtentMarks) bool {
		set := c.runs.at(m.Extent.RunOf())
		return set < firstSet || !slices.Contains(c.runs.set(set).copies, cp)
	})
	for _, m := range j.marks {
		j.total += bits.OnesCount64(m.Regions)
	}
}

// compareAhead keeps some mends under way, and ends with the sync from which on the copy is obeyed.
func (c *Core) compareAhead(cp *Copy) {
	j := cp.join
	for j.next < len(j.marks) && j.running < joinAhead {
		m := &j.marks[j.next]
		if m.Regions == 0 {
			j.next++
			continue
		}
		some := c.together(m.Regions)
		m.Regions &^= some
		j.done += bits.OnesCount64(some)
		off, length := c.span(m.Extent, some)
		if length <= 0 {
			continue
		}
		j.running++
		c.startMend(&mend{off: off, length: length, joiner: cp, life: cp.life})
	}
	if j.next == len(j.marks) && j.running == 0 && cp.size >= c.wantedSize { // who is obeyed must have room for every write
		j.phase, cp.pledged = joinSyncing, true
		c.startSync(cp)
	}
}

func (j *join) compared(moved int64) {
	j.running--
	j.moved += moved
}

func (c *Core) joinSynced(cp *Copy) {
	if cp.join.phase == joinSyncing {
		cp.join.phase = joinDone
	}
}

// joiner is the command that takes in a copy that has everything, or says of a member that it has nothing left of what was moved away.
func (c *Core) joiner() Command {
	for _, cp := range c.copies {
		whole := cp.state == copyJoining && cp.join.phase == joinDone && cp.size >= c.wantedSize && !c.births.without(cp)
		switch {
		case whole && cp.host != nil:
			return c.moveRun()
		case (whole || cp.state == copyLive && cp.forgot()) && cp.settled():
			return Join{Membership{Disk: cp.Disk, In: true, Incarnation: cp.sealed.Incarnation, Admitted: c.generation}}
		}
	}
	return nil
}

// isJoining reports whether a command that takes a copy in may be under way.
func (c *Core) isJoining(cp *Copy) bool {
	if c.cmd == nil {
		return false
	}
	if cp.host != nil {
		return c.isMoving(cp)
	}
	j, ok := c.cmd.cmd.(Join)
	return ok && j.Member.Disk == cp.Disk
}

// joinAnew ends the attempts that went by what a member had before it came back as another incarnation.
func (c *Core) joinAnew(source *Copy) {
	for _, cp := range c.copies {
		if cp.join != nil && c.share(cp, source) {
			c.lose(cp, errOtherSource)
		}
	}
}

// unpledge lets go who waited for a copy that went away while it was being taken in, and is out.
func (c *Core) unpledge(cp *Copy) {
	if cp.state != copyJoining {
		cp.pledged = false
		c.wake(opBlocked)
	}
}

// joined makes a copy a member that is in. It may have gone away since.
func (c *Core) joined(m Membership) {
	cp := c.copyOn(m.Disk)
	was := cp.isMember()
	if cp.record(m); was { // it has forgotten what was moved away
		cp.pledged = false
		return
	}
	moved := int64(0)
	if cp.join != nil {
		moved = cp.join.moved
	}
	cp.join, cp.pledged, cp.even, cp.attempts, cp.trouble = nil, false, c.evening.number, 0, ""
	if cp.state == copyJoining {
		c.report(EventMemberJoined, cp.Disk, "the copy on this disk counts again; %d bytes were copied", moved)
		c.live(cp)
	}
}
