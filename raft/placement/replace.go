package placement

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Leaves reports whether a disk's data must move to other disks, because an operator is draining it
// or the leader marked it lost.
func Leaves(d *metapb.Disk) bool { return d.GetDrained() || d.GetLost() }

// spared is the fraction of a disk that moves leave free: a missing replica is better than blocking
// allocation for all volumes.
const spared = 1 - HighWater

// CanReplace reports whether a disk is available now to replace one draining or lost disk of an
// extent group, or the group has none. It ignores q.ExtentGroups.
//
// An out-of-sync or unreachable replica is replaced first. With spread RACK the target must be in a
// rack without another replica, unless the cluster has fewer racks than replicas, so a rack failure
// never puts two replicas in one rack.
func (c Cluster) CanReplace(q Request, group *metapb.ExtentGroup) bool {
	p := c.placer(q)
	var replicas []*candidate // of the extent group, in its order
	for _, id := range group.Disks {
		node := p.nodes[c.disk(id).GetNode()]
		replicas = append(replicas, &candidate{id: id, node: node.GetName(), rack: node.GetRack()})
	}
	place := c.firstToReplace(p, replicas)
	if place < 0 {
		return true
	}
	others := slices.Delete(replicas, place, place+1)
	apart := q.Policy.GetSpread() == metapb.Policy_RACK && p.rack == "" && c.lastingRacks(p) >= len(group.Disks)
	return slices.ContainsFunc(p.disks, func(d *candidate) bool {
		conflicts := func(o *candidate) bool { return o.node == d.node || apart && o.rack == d.rack }
		return d.standing < unreachable && !slices.ContainsFunc(others, conflicts) &&
			d.available-float64(q.ExtentSize) >= d.capacity*spared
	})
}

// firstToReplace returns the position of the replica to replace first, or -1 if no disk is leaving.
func (c Cluster) firstToReplace(p *placer, replicas []*candidate) int {
	place := -1
	for i, copied := range replicas {
		d := c.disk(copied.id)
		if !Leaves(d) {
			continue
		}
		counts := slices.ContainsFunc(p.q.Replicas, func(m *metapb.Replica) bool { return m.DiskId == d.Id && m.State == metapb.Replica_IN })
		if !counts || d.State == metapb.Disk_FAILED || !p.nodes[d.Node].GetUp() {
			return i
		}
		if place < 0 {
			place = i
		}
	}
	return place
}

func (c Cluster) disk(id string) *metapb.Disk {
	if i := slices.IndexFunc(c.Disks, func(d *metapb.Disk) bool { return d.Id == id }); i >= 0 {
		return c.Disks[i]
	}
	return nil
}

// lastingRacks counts the racks that have an undrained disk, whether its node is up or down.
func (c Cluster) lastingRacks(p *placer) int {
	racks := map[string]bool{}
	for _, d := range c.Disks {
		if n := p.nodes[d.Node]; n != nil && !d.Drained {
			racks[n.Rack] = true
		}
	}
	return len(racks)
}
