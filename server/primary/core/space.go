package core

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// shortage is a period in which requests were refused for lack of space. A refused request waits,
// unless the on-full policy is to fail it and the planner has no remedy.
type shortage struct {
	on          bool
	announced   bool
	disk        block.DiskID  // the last disk that refused; zero if placement did
	first, last time.Duration // times of the first and last refusal
}

// SpaceChanged reports that a disk may have free space again.
func (c *Core) SpaceChanged() {
	c.allocation.deferred = false
	c.wake(opSpace)
}

// note notes that a request waits for space.
func (s *shortage) note(c *Core, disk block.DiskID) {
	if !s.on {
		*s = shortage{on: true, first: c.clock.tick}
	}
	s.disk, s.last = disk, c.clock.tick
}

// report tells the planner of refusals. It announces a shortage once it has lasted a while,
// and later its end. The end requires a period without refusals, because no request is waiting
// while all are being retried.
func (s *shortage) report(c *Core) {
	if !s.on {
		return
	}
	s.reportRefusal(c, &c.allocation.refusal)
	for _, rep := range c.replicas {
		s.reportRefusal(c, &rep.refusal)
	}
	waiting := s.waiting(c) > 0
	switch {
	case waiting && !s.announced && c.clock.tick-s.first >= RetryEvery:
		s.announced = true
		c.report("VolumeWaitsForSpace", s.disk, "writes wait for space; free some or add a disk, and they resume automatically")
	case !waiting && c.clock.tick-s.last > 2*RetryEvery:
		if s.announced {
			c.report("VolumeResumed", block.DiskID{}, "writes are no longer blocked by a lack of space")
		}
		*s = shortage{}
	}
}

// waiting returns the number of requests that wait for space.
func (s *shortage) waiting(c *Core) int {
	n := c.count[opSpace]
	if c.allocation.full {
		n += c.count[opAllocating]
	}
	return n
}

// The primary asks the planner what to do about a full disk. See "Full disks" in
// server/primary/REPLICAS.md.

// Limits on how long a write waits if the on-full policy is to fail it.
const (
	answerTimeout = 2 * time.Second // for the planner's answer
	remedyTimeout = time.Minute     // for the remedy to take effect
)

// refusal is the state of the reports about one disk that refuses writes, or about a placement that
// finds no disk.
type refusal struct {
	disk    block.DiskID // zero for the placement
	err     error        // of the last refusal
	due     bool         // an op was refused since the last report
	asking  bool         // ReportFull is under way
	askedAt time.Duration
	lastAt  time.Duration // of the last refusal
	remedy  Remedy        // the last answer
	expires time.Duration // until then, the answer holds and no report is sent
}

// advises reports whether r is the planner's current answer.
func (f *refusal) advises(r Remedy, now time.Duration) bool { return f.remedy == r && now < f.expires }

// refuses records that the disk had no room.
func (f *refusal) refuses(err error, now time.Duration) { f.err, f.lastAt = err, now }

// recent reports whether the disk refused a write in the last two rounds of retries.
func (f *refusal) recent(now time.Duration) bool { return f.err != nil && now-f.lastAt <= 2*RetryEvery }

// refusalOf returns the state for a disk, or for the placement if the disk is zero.
func (s *shortage) refusalOf(c *Core, disk block.DiskID) *refusal {
	if disk.IsZero() {
		return &c.allocation.refusal
	}
	return &c.replicaOn(disk).refusal
}

// noteRefusal records that a disk, or the placement, had no room for an op.
func (s *shortage) noteRefusal(c *Core, op *Op, disk block.DiskID, err error) {
	f := s.refusalOf(c, disk)
	f.refuses(err, c.clock.tick)
	f.disk, f.due = disk, true
	if op.refusal == nil {
		op.refusedAt = c.clock.tick
	}
	op.refusal = f
}

// park parks an op that a disk refused. Its request fails instead if it may not wait.
func (s *shortage) park(c *Core, op *Op, disk block.DiskID, err error) {
	s.noteRefusal(c, op, disk, err)
	if repairs := op.repair != nil; s.givesUp(c, op) {
		if c.finish(op, err); !repairs {
			return
		}
	}
	s.note(c, disk)
	c.setState(op, opSpace)
}

// givesUp reports whether a request that was refused fails now.
func (s *shortage) givesUp(c *Core, op *Op) bool {
	f := op.refusal
	switch {
	case f == nil || op.Req == nil || c.info.WaitWhenFull:
		return false
	case c.clock.tick-op.refusedAt >= remedyTimeout:
		return true
	case op.repair != nil: // the write is being undone or completed
		return false
	}
	return f.advises(RemedyNone, c.clock.tick) || f.asking && c.clock.tick-f.askedAt >= answerTimeout
}

// failRefused fails the parked requests that may wait no longer.
func (s *shortage) failRefused(c *Core) {
	for _, state := range []opState{opSpace, opAllocating} {
		var next *Op
		for op := c.lists[state].head; op != nil; op = next {
			if next = op.next; s.givesUp(c, op) {
				c.finish(op, op.refusal.err)
				if !s.announced && s.waiting(c) == 0 { // it only waited for the answer
					*s = shortage{}
				}
			}
		}
	}
}

// refusedGroups lists the extent groups of the refused ops that are parked or being retried.
func (s *shortage) refusedGroups(c *Core, f *refusal) (groups []block.GroupIndex) {
	for _, list := range c.lists {
		for op := list.head; op != nil; op = op.next {
			if op.refusal != f {
				continue
			}
			for r := block.GroupIndex(op.window.off >> c.groups.shift); int64(r)<<c.groups.shift < op.window.end; r++ {
				set := c.groups.committed(r)
				if (set == nil || set.on(f.disk)) && len(groups) < MaxGroupsPerAllocation && !slices.Contains(groups, r) {
					groups = append(groups, r)
				}
			}
		}
	}
	return groups
}

// reportRefusal sends a report if one is due and ops still wait.
func (s *shortage) reportRefusal(c *Core, f *refusal) {
	if !f.due || f.asking || c.clock.tick < f.expires {
		return
	}
	f.due = false
	if groups := s.refusedGroups(c, f); len(groups) > 0 {
		f.asking, f.askedAt = true, c.clock.tick
		c.act(ReportFull{Disk: f.disk, ExtentGroups: groups})
	}
}

// FullReported takes the result of ReportFull.
func (c *Core) FullReported(a ReportFull, remedy Remedy, err error) {
	if c.over != nil {
		return
	}
	if err != nil {
		remedy = RemedyNone
	}
	f := c.shortage.refusalOf(c, a.Disk)
	f.asking, f.remedy, f.expires = false, remedy, c.clock.tick+RetryEvery
	c.shortage.failRefused(c)
}

// marksOutFull reports whether a working replica is to be marked out because it is full. The primary
// may know before the planner that another has failed or is full, so it counts the rest too.
func (s *shortage) marksOutFull(c *Core, rep *Replica) bool {
	if !rep.refusal.advises(RemedyMarkOut, c.clock.tick) || !rep.holdsData() || rep.state != replicaLive || rep.markOutRefused {
		return false
	}
	return c.groups.keepsTwoWithout(rep, func(o *Replica) bool { return isCurrent(o) && !o.refusal.recent(c.clock.tick) })
}

// room decides when a replica that is out for lack of space tries to resync. An attempt that comes
// too early fills the disk again, or marks the replica in just before its next refusal.
type room struct {
	lacking  bool          // it was marked out, or its last resync failed, because it was full
	full     bool          // ReplicaRecord.Full in the last map
	trimmed  bool          // it has since missed a trim, so a resync may itself free space
	since    time.Duration // when it last ran out
	relapses int           // how often it had run out shortly before
}

const (
	roomPollTicks    = 10 // 2 s between map reads; see awaitsFullFlag
	roomBackoff      = 2 * time.Second
	fullBackoff      = time.Minute
	maxRoomDoublings = 4
	maxTrimDoublings = 9
	forgetRelapses   = time.Hour
)

var errFull = fmt.Errorf("%w: the disk is full", block.ErrNoSpace)

// ranOut records that the replica had no room.
func (r *room) ranOut(now time.Duration) {
	if r.relapses++; r.since == 0 || now-r.since > forgetRelapses {
		r.relapses = 0
	}
	r.lacking, r.trimmed, r.since = true, false, now
}

// observe takes ReplicaRecord.Full from a map. A disk that fell below its high-water mark has room.
func (r *room) observe(full bool) {
	if r.full && !full {
		r.lacking = false
	}
	r.full = full
}

// expected reports whether a resync is worth trying. ReplicaRecord.Full is only a hint: it lags, and
// the missing data may fit above the high-water mark.
func (r *room) expected(now time.Duration) bool {
	switch waited := now - r.since; {
	case !r.lacking:
		return true
	case !r.full:
		return waited >= roomBackoff<<min(r.relapses, maxRoomDoublings)
	case r.trimmed:
		return waited >= roomBackoff<<min(r.relapses, maxTrimDoublings)
	default:
		return waited >= fullBackoff<<min(r.relapses, maxRoomDoublings)
	}
}

// waitsForRoom reports whether a replica's resync is held back because its disk was full.
func (rep *Replica) waitsForRoom() bool { return rep.room.lacking && rep.groups > 0 }

// awaitsFullFlag reports whether the map has to be polled. An event announces that a disk has
// fallen below its high-water mark, but none that it has risen above it.
func (rep *Replica) awaitsFullFlag() bool { return rep.waitsForRoom() && !rep.room.full }
