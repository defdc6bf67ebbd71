package core

import (
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// births turns wanted runs into born ones, one batch at a time: place, seal
// the disks that are new, birth on every disk, commit.
type births struct {
	wanted []block.RunIndex // in order of demand, not in a batch yet
	phase  birthPhase
	batch  []block.RunIndex
	placed []Run
	copies []*Copy // of placed, each once
	takers []*Copy // of them, those that get births now
	left   int     // Births not answered
	err    error   // of a Birth
	held   bool    // the next batch waits for a retry
	full   bool    // the last batch found no room

	singly        int  // so many of the next batches have one run each; see birthsTooLarge
	limitReported bool // the FileSizeLimit event
}

var errMissedBirth = errors.New("a run was born on it while it was coming back")

// without reports whether runs are being born that a copy will hold, and it gets no birth of this batch.
func (b *births) without(cp *Copy) bool {
	return b.phase >= birthRunning && slices.Contains(b.copies, cp) && !slices.Contains(b.takers, cp)
}

type birthPhase uint8

const (
	birthIdle     birthPhase = iota
	birthPlacing             // Place is under way
	birthSealing             // copies are sealed
	birthRunning             // BirthRuns are under way
	birthDurable             // to be committed
	birthProposed            // CommitRuns is under way, or in doubt
)

// wantBirths asks for the unborn runs of [off, end).
func (c *Core) wantBirths(off, end int64) {
	for run := block.RunIndex(off >> c.runShift); run <= block.RunIndex((end-1)>>c.runShift); run++ {
		if c.runs.at(run) == unborn {
			c.runs.put(run, wanted)
			c.births.wanted = append(c.births.wanted, run)
		}
	}
}

func (c *Core) settleBirths() {
	b := &c.births
	switch b.phase {
	case birthIdle:
		if len(b.wanted) > 0 && !b.held && c.opened && c.mayBear() {
			n := min(len(b.wanted), MaxRunsPerBirth)
			if b.singly > 0 {
				n, b.singly = 1, b.singly-1
			}
			b.batch = append(b.batch[:0], b.wanted[:n]...)
			b.wanted = slices.Delete(b.wanted, 0, n)
			b.phase = birthPlacing
			c.act(Place{Runs: slices.Clone(b.batch)})
		}
	case birthSealing:
		c.startBirths()
	}
}

// Placed answers Place.
func (c *Core) Placed(runs []Run, err error) {
	b := &c.births
	if c.over != nil {
		return
	}
	switch {
	case err == nil:
		err = checkPlacement(b.batch, runs)
	case errors.Is(err, block.ErrStale), errors.Is(err, block.ErrNotFound):
		c.reads.want()
	}
	if err != nil {
		c.birthsFailed(err)
		return
	}
	b.placed, b.copies = runs, b.copies[:0]
	for _, r := range runs {
		for _, d := range r.Disks {
			if cp := c.copyOn(d); !slices.Contains(b.copies, cp) {
				cp.wanted = true
				cp.held = false
				b.copies = append(b.copies, cp)
			}
		}
	}
	b.phase = birthSealing
	c.settleCopies()
}

// checkPlacement makes sure that every run of the batch got disks, and nothing else did.
func checkPlacement(batch []block.RunIndex, runs []Run) error {
	if len(runs) != len(batch) {
		return fmt.Errorf("%w: %d runs placed of %d", block.ErrInvalid, len(runs), len(batch))
	}
	for _, r := range runs {
		if !slices.Contains(batch, r.Index) || len(r.Disks) == 0 {
			return errNoMembers
		}
	}
	return nil
}

// startBirths begins when it is known of every disk of the batch whether it can
// take births. A copy that is out, or cannot be reached and is no member yet, gets
// them when it comes; if too few are left the batch fails, and is placed anew.
func (c *Core) startBirths() {
	b := &c.births
	var takers []*Copy
	for _, cp := range b.copies {
		switch {
		case cp.state == copyLive, cp.state == copyJoining, cp.state == copySealed && !cp.isMember():
			takers = append(takers, cp)
		case cp.pledged: // it may be a member already, or will be none: first the outcome of that
			return
		case cp.recorded && !cp.isMember(): // on its way back
		case cp.state != copyAway || !cp.held || cp.isMember() && !cp.kept && c.elsewhere(cp, isComplete):
			return // a seal, a takeover or its leaving comes first
		case cp.isMember() || c.info.Replicas < 2:
			c.birthsFailed(fmt.Errorf("%w: disk %s: %s", block.ErrUnavailable, cp.Disk, cp.problem))
			return
		}
	}
	for _, r := range b.placed {
		if n := count(takers, r); n < c.leastTakers(r) {
			c.birthsFailed(fmt.Errorf("%w: %d of %d disks can be reached", block.ErrUnavailable, n, len(r.Disks)))
			return
		}
	}
	b.phase, b.left, b.err, b.takers = birthRunning, len(takers), nil, takers
	for _, cp := range takers {
		var runs []block.RunIndex
		for _, r := range b.placed {
			if slices.Contains(r.Disks, cp.Disk) {
				runs = append(runs, r.Index)
			}
		}
		cp.birth = call{running: true, life: cp.life}
		cp.busy++
		c.act(BirthRuns{Copy: cp, Runs: runs})
	}
}

// leastTakers is how many disks of a run must have it from the start: the policy's
// minimum, unless the volume was let go on with fewer.
func (c *Core) leastTakers(r Run) int {
	n := 0
	for _, d := range r.Disks {
		if cp := c.copyOn(d); !cp.recorded || cp.isMember() {
			n++
		}
	}
	return max(1, min(n, c.info.least()))
}

// spare lets a batch go on without a copy that does not count yet, if enough are left.
func (c *Core) spare(cp *Copy) bool {
	b := &c.births
	left := slices.DeleteFunc(slices.Clone(b.takers), func(o *Copy) bool { return o == cp })
	if cp.obeyed() || slices.ContainsFunc(b.placed, func(r Run) bool { return count(left, r) < c.leastTakers(r) }) {
		return false
	}
	b.takers = left
	return true
}

// count is how many of the copies hold a run.
func count(copies []*Copy, r Run) (n int) {
	for _, cp := range copies {
		if slices.Contains(r.Disks, cp.Disk) {
			n++
		}
	}
	return n
}

// Born answers BirthRuns.
func (c *Core) Born(cp *Copy, err error) {
	b := &c.births
	if errors.Is(err, block.ErrTooLarge) { // the replica stays in service
		c.answered(cp, &cp.birth, "birth", nil)
		b.err = err
	} else if !c.answered(cp, &cp.birth, "birth", err) && !c.spare(cp) && b.err == nil {
		b.err = err
		if err == nil {
			b.err = fmt.Errorf("%w: disk %s went away", block.ErrUnavailable, cp.Disk)
		}
	}
	if b.left--; b.left > 0 || c.over != nil {
		return
	}
	if b.err != nil {
		c.birthsFailed(b.err)
		return
	}
	b.phase = birthDurable
}

// commitBirths is the command that makes the batch's births count. It names
// the disks that become members by it, as they were sealed, or out.
func (c *Core) commitBirths() CommitRuns {
	cmd := CommitRuns{Runs: c.births.placed}
	for _, cp := range c.births.copies {
		switch {
		case cp.recorded:
		case slices.Contains(c.births.takers, cp):
			cmd.Members = append(cmd.Members,
				Membership{Disk: cp.Disk, In: true, Incarnation: cp.sealed.Incarnation, Admitted: c.generation})
		default:
			cmd.Members = append(cmd.Members, Membership{Disk: cp.Disk})
		}
	}
	return cmd
}

// birthsCommitted applies what was committed and lets the requests go that waited for it.
func (c *Core) birthsCommitted(cmd CommitRuns) {
	for _, m := range cmd.Members {
		c.becomes(c.copyOn(m.Disk), m)
	}
	for _, cp := range c.births.copies {
		if !slices.Contains(c.births.takers, cp) {
			c.missed(cp)
		}
	}
	for _, r := range cmd.Runs {
		c.commitRun(r)
	}
	c.births.phase, c.births.full, c.problem = birthIdle, false, ""
	c.wake(opBirth)
}

// becomes makes a disk a member of which nothing was acknowledged before: so there is nothing to sync.
func (c *Core) becomes(cp *Copy, m Membership) {
	cp.record(m)
	if m.In && cp.state == copySealed && cp.sealed.Incarnation == m.Incarnation {
		cp.even = c.evening.number
		c.live(cp)
	}
}

// missed has a copy sealed anew that came after the births of a batch had begun:
// only a seal after their commit tells it, and tells of it, what it lacks.
func (c *Core) missed(cp *Copy) {
	switch cp.state {
	case copySealing:
		cp.missed = true
	case copySealed, copyJoining:
		c.lose(cp, errMissedBirth)
	}
}

func (c *Core) commitRun(r Run) {
	copies := make([]*Copy, len(r.Disks))
	for i, d := range r.Disks {
		copies[i] = c.copyOn(d)
	}
	c.runs.put(r.Index, c.runs.setOf(copies))
}

// birthsFailed gives the batch back. By policy, requests that wait for it fail
// when the reason is want of space; all others ask again at the next retry.
func (c *Core) birthsFailed(err error) {
	if errors.Is(err, block.ErrTooLarge) {
		c.birthsTooLarge(err)
		return
	}
	b := &c.births
	full := errors.Is(err, block.ErrNoSpace)
	b.held, b.full = true, full
	if full && !c.info.WaitWhenFull {
		c.returnBatch(err)
	} else {
		c.returnBatch(nil)
	}
	if c.count[opBirth] == 0 {
		return
	}
	c.problem = "space cannot be placed: " + err.Error()
	if full && c.info.WaitWhenFull {
		c.spaceShort(block.DiskID{})
	}
}

// returnBatch ends a batch that allocated nothing. Requests that touch it fail with err, unless
// that is nil; the others ask for their runs again, in the old order.
func (c *Core) returnBatch(err error) {
	b := &c.births
	b.phase = birthIdle
	for _, run := range b.batch {
		c.runs.put(run, unborn)
	}
	for _, cp := range b.copies {
		cp.wanted = false
	}
	var next *Op
	for op := c.lists[opBirth].head; op != nil; op = next {
		next = op.next
		if err != nil && c.touches(op, b.batch) {
			c.finish(op, err)
			continue
		}
		c.move(op, opReady)
	}
	c.examineReady()
	if c.count[opBirth] == 0 {
		c.problem, b.full = "", false
	}
}

func (c *Core) touches(op *Op, runs []block.RunIndex) bool {
	first := block.RunIndex(op.Req.Offset >> c.runShift)
	last := block.RunIndex((op.Req.Offset + op.Req.Length - 1) >> c.runShift)
	return slices.ContainsFunc(runs, func(r block.RunIndex) bool { return first <= r && r <= last })
}
