package leader

import (
	"cmp"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// See "The rebuild clock" in DESIGN.md.
const (
	setbacksToExpiry = 3 // a setback costs at most this part of the limit
	healingFactor    = 4 // the healthy time that cancels one unit of a clock's debt
)

// rebuildClock measures how long a replica has been missing without catching up.
type rebuildClock struct {
	idle    time.Duration // since the last progress
	excused time.Duration // by progress, since the last setback
	debt    time.Duration // from setbacks
	// The bytes left to resync, as last reported and when the latest attempt was first seen.
	left, start int64
}

func (c rebuildClock) elapsed() time.Duration { return c.debt + c.idle }

func (c *rebuildClock) progress() { c.idle, c.excused = 0, c.excused+c.idle }

func (c *rebuildClock) setback(limit time.Duration) {
	c.excused, c.debt = 0, min(c.debt+min(c.excused, limit/setbacksToExpiry), limit)
}

// follow takes the bytes that a resync has left. An attempt that keeps some of the last one's work is
// no setback.
func (c *rebuildClock) follow(left int64, progressing bool, limit time.Duration) {
	if left > c.left {
		if left >= c.start {
			c.setback(limit)
		}
		c.start = left
	}
	if c.left = left; left > 0 && progressing {
		c.progress()
	}
}

// rebuildClocks has the clocks that are not at zero. The replicas of a disk that is absent as a whole
// share the clock with the zero volume id.
type rebuildClocks map[query.Replica]rebuildClock

// inheritedClocks returns the clocks of a new leader, which continues the rebuilds that have begun.
func inheritedClocks(a liveness.Absences, limit time.Duration) rebuildClocks {
	clocks := rebuildClocks{}
	for id := range a.Overdue {
		clocks[id] = rebuildClock{debt: limit}
	}
	return clocks
}

// advanceClocks counts the time that has passed, and returns the state of the clocks.
func (r *Rebuilder) advanceClocks(v *metadata.View, term uint64, passed time.Duration) liveness.Absences {
	missing := r.Nodes.Missed(v, term)
	progressing := map[string]bool{} // by disk, because the resyncs to one disk wait for each other
	for id, m := range missing {
		progressing[id.Disk] = progressing[id.Disk] || 0 < m.Left && m.Left < cmp.Or(r.clocks[id].left, r.clocks[id].start)
	}
	was, now := r.Nodes.Absences(), liveness.Absences{Longest: map[string]time.Duration{}, Overdue: map[query.Replica]bool{}}
	for id, m := range missing {
		c, known := r.clocks[id]
		d := query.Disk(v, id.Disk)
		postponed := query.RebuildPostponed(v, d, r.Clock()) > 0
		if postponed {
			c.excused = 0
		}
		if m.Timed {
			if known {
				c.idle += passed
			}
			c.follow(m.Left, progressing[id.Disk], r.After)
			now.Longest[id.Disk] = max(now.Longest[id.Disk], c.elapsed())
		}
		r.clocks[id] = c
		begun := was.Overdue[id] && !id.Volume.IsZero() && c.elapsed() >= r.After // a disk has its lost mark instead
		if begun || c.elapsed() >= query.RebuildDelay(v, d, r.After) && !postponed {
			now.Overdue[id] = true
		}
	}
	for id, c := range r.clocks {
		if _, still := missing[id]; !still {
			r.heal(v, id, c, passed)
		}
	}
	return now
}

// heal runs down the clock of a replica or disk that is back. The absence stays on it for a while,
// so that repeated ones add up, unless a maintenance covers it. A failing disk does not heal, or it
// could be absent for a few seconds of every minute for ever.
func (r *Rebuilder) heal(v *metadata.View, id query.Replica, c rebuildClock, passed time.Duration) {
	d := query.Disk(v, id.Disk)
	if d != nil && r.Nodes.Latest(d).GetImpairment() == metapb.Disk_FAILING {
		passed = 0
	}
	if query.RebuildPostponed(v, d, r.Clock()) == 0 {
		c.progress()
		c.setback(r.After)
	}
	if r.clocks[id] = (rebuildClock{debt: c.debt - passed/healingFactor}); r.clocks[id].debt <= 0 {
		delete(r.clocks, id)
	}
}
