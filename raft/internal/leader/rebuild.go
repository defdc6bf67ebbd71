package leader

import (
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
