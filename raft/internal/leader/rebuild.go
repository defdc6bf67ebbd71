package leader

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	lostAtOnce   = 16 // disks marked in one round, each with an event
	grantsAtOnce = 8  // volumes given a new primary in one round
)

// Rebuilder starts rebuilds. It marks unavailable disks as lost and ensures that the affected
// volumes have a primary. Its work per round is bounded, so that a rack failure causes no storm of
// commands. It is not safe for concurrent use.
type Rebuilder struct {
	*Selector
	After time.Duration // of unavailability until a disk is lost; 0: never
	// Publish receives how long each disk has been unavailable, by id, in every round.
	Publish func(map[string]time.Duration)

	timer       roundTimer
	lull        Lull                     // of the search for primaries to replace
	unavailable map[string]time.Duration // as observed, by disk id
	impaired    map[string]time.Duration // recent time spent impaired, by disk id
	cursor      block.VolumeID           // the last volume handled; zero: start from the first
}

// Round is to be called every MaintainEvery.
func (r *Rebuilder) Round(ctx context.Context, term uint64) {
	v := r.View()
	if v.Cluster() == nil {
		return
	}
	passed, newTerm := r.timer.lap(term, r.Clock())
	if newTerm {
		r.unavailable, r.impaired = nil, nil
	}
	r.expireMaintenance(ctx, v)
	if r.After > 0 {
		r.markLostDisks(ctx, v, term, passed)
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

// markLostDisks marks disks as lost that were unavailable for too long.
func (r *Rebuilder) markLostDisks(ctx context.Context, v *metadata.View, term uint64, passed time.Duration) {
	r.trackOutages(v, term, passed)
	var lost []string
	for _, id := range slices.Sorted(maps.Keys(r.unavailable)) {
		switch {
		case r.unavailable[id] < query.RebuildDelay(v, query.Disk(v, id), r.After) || query.Disk(v, id).GetLost() || len(lost) == lostAtOnce:
		case query.RebuildPostponed(v, query.Disk(v, id), r.Clock()) > 0:
		case query.Disk(v, id).GetNode() == "" && !v.Holds(id):
			r.unavailable[id] = 0 // orphaned and empty: check again after another period
		default:
			lost = append(lost, id)
		}
	}
	if len(lost) == 0 {
		return
	}
	r.Log.Warn("disks were unavailable for too long; rebuilding their replicas on other disks", "disks", len(lost), "disk_id", lost[0], "limit", r.After)
	_, err := r.Propose(ctx, &metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: &metapb.MarkDisks{Disks: lost, Mark: metapb.MarkDisks_LOST}}})
	if err != nil {
		r.Log.Warn("cannot mark unavailable disks as lost; will retry", "err", err)
	}
}

// impairmentDecay is the healthy time that cancels one unit of impaired time.
const impairmentDecay = 4

// trackOutages updates how long each disk has been unavailable or impaired. An impaired disk is
// timed even while it is lost, because a restart of its server clears that mark. Its time runs down
// slowly instead of restarting, so that a disk that is impaired only intermittently is replaced
// too.
func (r *Rebuilder) trackOutages(v *metadata.View, term uint64, passed time.Duration) {
	unavailable, impaired, replaceable := map[string]time.Duration{}, map[string]time.Duration{}, r.Nodes.Replaceable(v)
	for _, d := range v.Disks() {
		id := d.GetId()
		before, known := r.unavailable[id]
		if known {
			before += passed
		}
		switch {
		case replaceable[id]:
			unavailable[id] = max(before, r.impaired[id])
			impaired[id] = min(unavailable[id], 2*r.After)
			continue
		case !d.GetLost() && r.Nodes.ObservedUnavailable(v, id, term):
			unavailable[id] = before
		}
		if left := r.impaired[id] - passed/impairmentDecay; left > 0 {
			impaired[id] = left
		}
	}
	r.unavailable, r.impaired = unavailable, impaired
	r.Publish(maps.Clone(unavailable))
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
	if v.Move(id) == nil && v.Volume(id).GetIntegrity().GetRunning() != nil {
		why = "it is being scrubbed"
	}
	next, err := r.Successor(v, id, "", func(node string) bool { return r.Nodes.Up(node) && !r.Nodes.StillDown(v, node) })
	if err == nil {
		err = r.Grant(ctx, GrantTo(next, id, fmt.Sprintf("%s and node %q does not answer", why, holder)))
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
