package leader

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	lostAtOnce   = 16 // disks marked in one round, each with an event
	grantsAtOnce = 8  // volumes given a new primary in one round
)

// Rebuilder starts rebuilds. It keeps the rebuild clocks, marks absent disks as lost, and ensures
// that the affected volumes have a primary. Its commands per round are bounded, so that a rack
// failure causes no storm of them. It is not safe for concurrent use.
type Rebuilder struct {
	*Selector
	After time.Duration // until a rebuild clock expires; 0: never

	timer  roundTimer
	clocks rebuildClocks
	lull   Lull           // of the search for primaries to replace
	cursor block.VolumeID // the last volume handled; zero: start from the first
}

// Round is to be called every MaintainEvery.
func (r *Rebuilder) Round(ctx context.Context, term uint64) {
	v := r.View()
	if v.Cluster() == nil {
		return
	}
	r.expireMaintenance(ctx, v)
	if c := r.Decide(v, term); c != nil {
		lost := c.GetMarkDisks().GetDisks()
		r.Log.Warn("disks were unavailable for too long; rebuilding their replicas on other disks", "disks", len(lost), "disk_id", lost[0], "limit", r.After)
		if _, err := r.Propose(ctx, c); err != nil {
			r.Log.Warn("cannot mark unavailable disks as lost; will retry", "err", err)
		}
	}
	if !r.lull.Lasts(r.Clock(), term, v.Index(), r.Nodes.Revision()) && r.replacePrimaries(ctx, v) {
		r.lull.End()
	}
	r.resumeReverts(ctx, v)
}

// expireMaintenance records the end of each maintenance that is over.
func (r *Rebuilder) expireMaintenance(ctx context.Context, v *metadata.View) {
	expire := func(node string, until int64) {
		if until == 0 || until > r.Clock().UnixNano() {
			return
		}
		c := &metapb.SetMaintenance{Node: node, Expired: true}
		if _, err := r.Propose(ctx, &metapb.Command{Kind: &metapb.Command_SetMaintenance{SetMaintenance: c}}); err != nil {
			r.Log.Info("cannot record the end of a maintenance; will retry", "node", node, "err", err)
		}
	}
	expire("", v.Settings().GetMaintenanceUntil())
	for _, n := range v.Nodes() {
		expire(n.GetName(), n.GetMaintenanceUntil())
	}
}

// Decide advances and publishes the clocks. It returns the command that marks the overdue disks as
// lost, or nil.
func (r *Rebuilder) Decide(v *metadata.View, term uint64) *metapb.Command {
	passed, newTerm := r.timer.lap(term, r.Clock())
	if newTerm {
		r.clocks = inheritedClocks(r.Nodes.Absences(), r.After)
	}
	var now liveness.Absences
	if r.After > 0 {
		now = r.advanceClocks(v, term, passed)
	}
	r.Nodes.SetAbsences(term, now)
	mark := &metapb.MarkDisks{Mark: metapb.MarkDisks_LOST}
	for _, d := range v.Disks() {
		switch id := (query.Replica{Disk: d.GetId()}); {
		case !now.Overdue[id] || d.GetLost() || len(mark.Disks) == lostAtOnce:
		case d.GetNode() == "" && !v.Holds(d.GetId()):
			delete(r.clocks, id) // orphaned and empty: check again after another period
		default:
			mark.Disks = append(mark.Disks, d.GetId())
		}
	}
	if mark.Disks == nil {
		return nil
	}
	return &metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: mark}}
}

// replacePrimaries grants volumes with background work to another node if their primary is down. A
// running primary opens such volumes by itself. It reports whether there were any.
func (r *Rebuilder) replacePrimaries(ctx context.Context, v *metadata.View) (found bool) {
	stranded := func(id block.VolumeID) bool {
		down := !r.Nodes.HeardRecently(v.Grant(id).GetNode())
		found = found || down
		return down
	}
	tried := 0
	for id := range v.Moves() { // these come first, because other moves queue behind them
		if tried < grantsAtOnce && stranded(id) && r.ReplacePrimary(ctx, v, id) {
			tried++
		}
	}
	for id := range v.Unsettled() {
		if !stranded(id) || id.Compare(r.cursor.UUID) <= 0 || v.Move(id) != nil {
			continue
		}
		if tried == grantsAtOnce {
			return true
		}
		tried, r.cursor = tried+1, id
		r.ReplacePrimary(ctx, v, id)
	}
	r.cursor = block.VolumeID{}
	return found
}

// ReplacePrimary grants a volume to a node that has given a sign of life, if there is one.
func (r *Rebuilder) ReplacePrimary(ctx context.Context, v *metadata.View, id block.VolumeID) (replaced bool) {
	holder := v.Grant(id).GetNode()
	why := "its data must move to other disks"
	switch vol := v.Volume(id); {
	case vol.Filling():
		why = "it is being restored"
	case v.Move(id) == nil && vol.GetIntegrity().GetRunning() != nil:
		why = "it is being scrubbed"
	}
	if holder != "" {
		why += fmt.Sprintf(" and node %q does not answer", holder)
	}
	next, err := r.Successor(v, id, "", func(node string) bool { return r.Nodes.Up(node) && !r.Nodes.StillDown(v, node) })
	if err == nil {
		err = r.Grant(ctx, GrantTo(next, id, why))
	}
	if err != nil {
		r.Log.Debug("no node can replace the unreachable primary to move the volume's data", "volume_id", id, "node", holder, "err", err)
	}
	return err == nil
}

// resumeReverts replaces the unreachable primaries of snapshots that volumes wait for. Unlike a
// new clone, such a volume has users who never made the request.
func (r *Rebuilder) resumeReverts(ctx context.Context, v *metadata.View) {
	tried := 0
	for vol := range v.Reverting() {
		_, snapshot, err := query.VolumeByID(v, vol.GetRevert().GetSnapshotId())
		if err == nil && tried < grantsAtOnce && !r.Nodes.HeardRecently(v.Grant(snapshot).GetNode()) {
			r.ReplaceUnreachable(ctx, v, snapshot)
			tried++
		}
	}
}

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
