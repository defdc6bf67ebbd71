package diagnosis

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// cordons lists the cordoned nodes. Each affects the volumes whose replica it keeps from a consumer.
func (d *diagnoser) cordons() []*metapb.Condition {
	list := cordonConditions(d.View.Nodes()...)
	if list == nil {
		return nil
	}
	kept := map[string][]*metapb.Volume{} // by the condition's object
	for _, vol := range d.View.Volumes(metadata.Position{}, 0) {
		if n := d.cordonedConsumer(vol); n != nil {
			object := "node " + n.GetName()
			kept[object] = append(kept[object], vol)
		}
	}
	for _, x := range list {
		c := d.newCause(nodeCordoned, x.GetObject())
		for _, vol := range kept[x.GetObject()] {
			c.affects(vol, false)
		}
		if len(c.volumes) > 0 {
			x.Problem += " No replica follows its consumers, although their volumes ask for locality."
		}
		c.explains(x)
	}
	return list
}

// localityCondition says that a cordon keeps a replica from following the consumer, or is nil.
func (in *Input) localityCondition(vol *metapb.Volume) *metapb.Condition {
	n := in.cordonedConsumer(vol)
	if n == nil {
		return nil
	}
	return volumeCondition(metapb.Condition_WARNING, vol,
		fmt.Sprintf("No replica follows its consumer, because node %s is cordoned.", n.GetName()), cordonConditions(n)[0].GetRemedy())
}

// cordonedConsumer returns the cordoned node on which a volume with locality lacks a replica, or nil.
func (in *Input) cordonedConsumer(vol *metapb.Volume) *metapb.Node {
	id := query.ID(vol.GetId())
	n := in.View.Node(query.LocalConsumer(vol, in.View.Attachments(id)).GetNode())
	local := func(disk string) bool { return query.Disk(in.View, disk).GetNode() == n.GetName() }
	remote := func(set metadata.ReplicaSet) bool { return !slices.ContainsFunc(set.Disks, local) }
	if !n.GetCordoned() || !slices.ContainsFunc(in.View.Layout(id).Sets, remote) {
		return nil
	}
	return n
}
