package leader

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// goneAfter is how long the server of a node that is gone must be down before the leader acts. A
// kubelet whose Node was deleted by mistake can register again meanwhile.
const goneAfter = 30 * time.Second

// Departures rebuilds and then removes the nodes whose machines are gone. See
// raft/metadata/DEPARTURES.md. It is not safe for concurrent use.
type Departures struct {
	Env
	Rebuilds bool // false: an operator has turned automatic rebuilds off
	Remove   func(ctx context.Context, node string) error

	down stopwatches // by node
}

// Round is to be called every MaintainEvery.
func (d *Departures) Round(ctx context.Context, term uint64) (err error) {
	v := d.View()
	d.down.beginRound(term, d.Clock())
	for _, n := range v.Nodes() {
		name := n.GetName()
		if n.GetDeparture().GetStage() != metapb.Departure_GONE || d.Nodes.HeardRecently(name) {
			continue
		}
		if d.down.elapsed(name) >= goneAfter && query.MaintenanceLeft(v, name, d.Clock()) == 0 {
			err = errors.Join(err, d.advance(ctx, v, name))
		}
	}
	return err
}

// advance removes a node that holds no data, and otherwise starts the rebuild of its disks.
func (d *Departures) advance(ctx context.Context, v *metadata.View, node string) error {
	own := func(disk *metapb.Disk) bool { return disk.GetNode() == node }
	holding := v.Contents(own)
	if !d.Rebuilds && len(holding) > 0 { // only an operator gives data up
		return nil
	}
	if len(holding) == 0 && dispensable(v, node) {
		return d.Remove(ctx, node)
	}
	mark := &metapb.MarkDisks{Mark: metapb.MarkDisks_LOST}
	for _, disk := range v.Disks() {
		if holding[disk.GetId()].ExtentGroups > 0 && !disk.GetLost() {
			mark.Disks = append(mark.Disks, disk.GetId())
		}
	}
	if len(mark.Disks) == 0 {
		return nil
	}
	_, err := d.Propose(ctx, &metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: mark}})
	return err
}

// dispensable reports whether the other nodes suffice for every policy. A volume can be created and
// written while one of its nodes is down, but not with too few nodes.
func dispensable(v *metadata.View, node string) bool {
	cluster := placement.Cluster{Nodes: v.Nodes(), Disks: v.Disks()}
	before := cluster.Equipped("")
	cluster.Disks = slices.DeleteFunc(cluster.Disks, func(d *metapb.Disk) bool { return d.GetNode() == node })
	left := cluster.Equipped("")
	needsMore := func(vol *metapb.Volume) bool { return int(vol.Wanted().GetReplicas()) > left && query.Live(v, vol) }
	return left == before || int(v.Cluster().GetDefaultReplicas()) <= left && v.Select(metadata.Position{}, 1, needsMore) == nil
}
