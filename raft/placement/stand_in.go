package placement

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// WithStandIn adds a copy of the largest node if exactly one node with a usable disk is missing for
// a policy, in a rack unless that is empty. The remaining nodes alone then limit a volume's growth.
// The result is only for capacity checks.
func (c Cluster) WithStandIn(p *metapb.Policy, rack string) Cluster {
	capacity := c.withDisksFor(p).capacityByNode()
	remaining := slices.DeleteFunc(slices.Clone(c.Nodes), func(n *metapb.Node) bool {
		_, hasDisk := capacity[n.Name]
		return !hasDisk || rack != "" && n.Rack != rack
	})
	if len(remaining) == 0 || len(remaining) != int(p.GetReplicas())-1 {
		return c
	}
	largest := slices.MaxFunc(remaining, func(a, b *metapb.Node) int {
		return cmp.Or(cmp.Compare(capacity[a.Name], capacity[b.Name]), cmp.Compare(a.Name, b.Name))
	})
	standIn := proto.CloneOf(largest)
	standIn.Name += " stand-in" // no valid name has a space
	c.Nodes, c.Disks = append(slices.Clip(c.Nodes), standIn), slices.Clip(c.Disks)
	for _, d := range c.Disks {
		if d.Node == largest.Name {
			d = proto.CloneOf(d)
			d.Node = standIn.Name
			c.Disks = append(c.Disks, d)
		}
	}
	return c
}
