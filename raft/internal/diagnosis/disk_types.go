package diagnosis

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// clusterTypes returns the types of the cluster's disks, the fastest first.
func clusterTypes(v *metadata.View) []string {
	tally := placement.TypeTally{}
	for _, d := range v.Disks() {
		tally.Add(d, 1)
	}
	types := slices.Sorted(maps.Keys(tally))
	slices.SortStableFunc(types, func(a, b string) int { return placement.Speed(b) - placement.Speed(a) })
	return types
}

// mixed reports whether a volume is on several types of disk. A policy with a type has its own causes.
func (in *Input) mixed(vol *metapb.Volume) bool {
	return !vol.GetSnapshot() && vol.Wanted().GetDiskType() == "" && len(in.View.DiskTypes(query.ID(vol.GetId()))) > 1
}

func (d *diagnoser) mixedConditions() []*metapb.Condition {
	if len(clusterTypes(d.View)) < 2 {
		return nil
	}
	var list namedList
	for _, vol := range d.View.Volumes(metadata.Position{}, 0) {
		if d.mixed(vol) && query.Live(d.View, vol) {
			list.addVolume(d.ofVolumes(mixedTypes, ""), vol, false, func() *metapb.Condition { return d.mixedCondition(vol) })
		}
	}
	return list.volumeConditions(metapb.Condition_WARNING, "also on several types of disk", "Resolve the listed ones first.")
}

// mixedCondition returns nil unless a volume is mixed.
func (in *Input) mixedCondition(vol *metapb.Volume) *metapb.Condition {
	if !in.mixed(vol) {
		return nil
	}
	v, id := in.View, query.ID(vol.GetId())
	tally := v.DiskTypes(id)
	own := tally.Own()
	remedy := fmt.Sprintf("It returns to type %q when such disks have room below %.0f%%, on a node for each replica: add one, or free space.", own, 100*(fill.HighWater-fill.Margin))
	if v.Move(id).GetReason() == metapb.Move_BALANCE && placement.DiskType(query.Disk(v, v.Move(id).GetToDisk())) == own {
		remedy = "The data moves automatically; see `gabion rebalance`."
	} else if advice := in.otherTypeAdvice(vol, own); advice != "" {
		remedy += " " + advice
	} else {
		for _, m := range v.Replicas(id) {
			if t := placement.DiskType(query.Disk(v, m.GetDiskId())); t != "" && t != own {
				remedy += fmt.Sprintf(" To treat disk %s like the others, run `gabion disk set %s --type %s`.", in.diskName(m.GetDiskId()), m.GetDiskId(), own)
				break
			}
		}
	}
	return volumeCondition(metapb.Condition_WARNING, vol,
		fmt.Sprintf("Its replicas are on several types of disk (%s), so its writes wait for the slowest.", strings.Join(slices.Sorted(maps.Keys(tally)), ", ")), remedy)
}

// otherTypeAdvice returns a sentence on how to move a volume to the fastest other type that has room
// for it and its snapshots. It is empty if there is none.
func (in *Input) otherTypeAdvice(vol *metapb.Volume, except string) string {
	if in.Space == nil {
		return ""
	}
	v, p, rack := in.View, proto.CloneOf(vol.Wanted()), query.RequiredRack(vol)
	for _, p.DiskType = range clusterTypes(v) {
		if p.DiskType != except && in.Space().Capacity(p, rack) > in.Space().Stored(vol)/int64(p.GetReplicas()) &&
			in.Nodes.Topology(v).CheckCreate(v.ProvisionedSizes(), p, rack, vol.GetWantedSize()) == nil {
			return fmt.Sprintf("The disks of type %q have room for volume %s: if they are fast enough, run `gabion volume set %s --type %[1]s`.",
				p.DiskType, volumeName(vol), vol.GetId())
		}
	}
	return ""
}
