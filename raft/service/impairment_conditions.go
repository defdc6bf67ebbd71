package service

import (
	"fmt"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// impairment returns the cause for a disk that is impaired, and nil for any other.
func (d *diagnosis) impairment(disk *metapb.Disk) *cause {
	switch disk.GetImpairment() {
	case metapb.Disk_HUNG:
		return d.cause(diskHung, "disk "+disk.GetId())
	case metapb.Disk_SLOW:
		return d.cause(diskSlow, "disk "+disk.GetId())
	case metapb.Disk_UNREACHABLE:
		return d.cause(portUnreachable, "node "+disk.GetNode())
	case metapb.Disk_FLAPPING:
		return d.cause(nodeFlapping, "node "+disk.GetNode())
	default:
		return nil
	}
}

// impairmentConditions lists the disks and nodes that make too little progress.
func (d *diagnosis) impairmentConditions(disks []*metapb.Disk) (list []*metapb.Condition) {
	add := func(kind causeKind, x *metapb.Condition) {
		d.cause(kind, x.GetObject()).explains(x)
		list = append(list, x)
	}
	for _, disk := range disks {
		if x := progressCondition(disk); x != nil && d.up[disk.GetNode()] {
			d.impairment(disk).explains(x)
			list = append(list, x)
		}
	}
	nodes := d.service.nodes
	for _, n := range d.view.Nodes() {
		name, object := n.GetName(), "node "+n.GetName()
		if d.up[name] && nodes.portUnreachable(name) {
			add(portUnreachable, condition(metapb.Condition_ERROR, object,
				fmt.Sprintf("The node is up, but other servers cannot reach its replica port, %s.", n.GetReplicaAddress()),
				"Check the firewall and the network for that port. Its replicas resync automatically when it is reachable."))
		}
		if to := nodes.brokenPaths(name); d.up[name] && to != nil {
			add(pathBroken, condition(metapb.Condition_WARNING, object,
				fmt.Sprintf("The node cannot reach the replica port of node %s.", firstFew(to)),
				"Check the firewall and the network between these nodes."))
		}
		if nodes.flapping(name) {
			add(nodeFlapping, condition(metapb.Condition_WARNING, object,
				fmt.Sprintf("The node is flapping: it stopped answering and returned at least %d times within %.0f minutes.", flapCount, flapWindow.Minutes()),
				"Check its log, load, memory and network. It gets primaries and new data again when it has stayed up for a minute at most."))
		}
	}
	return list
}

// progressCondition returns the condition of a disk that is hung or slow, and nil for any other.
func progressCondition(d *metapb.Disk) *metapb.Condition {
	const remedy = "Check the kernel log and the device, and whether the file system is frozen. " +
		"The disk returns to service automatically when it recovers. If it is broken, see `gabion disk replace %s`."
	id := d.GetId()
	switch d.GetImpairment() {
	case metapb.Disk_HUNG:
		return condition(metapb.Condition_ERROR, "disk "+id, fmt.Sprintf("Disk %s is hung: %s.", id, impairmentProblem(d)), fmt.Sprintf(remedy, id))
	case metapb.Disk_SLOW:
		return condition(metapb.Condition_WARNING, "disk "+id,
			fmt.Sprintf("Disk %s is very slow: %s, although the disk is not busy.", id, impairmentProblem(d)), fmt.Sprintf(remedy, id))
	default:
		return nil
	}
}
