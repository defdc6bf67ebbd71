package diagnosis

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// This file traces the problems of replicas, and what servers report about them, to a rack, a node
// or a disk.

func (d *diagnoser) findDownRacks() map[string][]string {
	racks, alive := map[string][]string{}, map[string]bool{}
	for _, n := range d.View.Nodes() {
		rack := n.GetRack()
		racks[rack], alive[rack] = append(racks[rack], n.GetName()), alive[rack] || d.up[n.GetName()]
	}
	maps.DeleteFunc(racks, func(rack string, nodes []string) bool { return rack == "" || alive[rack] || len(nodes) == 1 })
	return racks
}

func (d *diagnoser) findDownWithData() map[string]bool {
	nodes := map[string]bool{}
	for id := range d.View.Contents(func(disk *metapb.Disk) bool { return !d.up[disk.GetNode()] }) {
		nodes[query.Disk(d.View, id).GetNode()] = true
	}
	return nodes
}

// outage returns the cause for a node that is down, and nil for any other name.
func (d *diagnoser) outage(node string) *cause {
	n := d.View.Node(node)
	if n == nil || d.up[node] {
		return nil
	}
	nodes := d.downRacks[n.GetRack()]
	if nodes == nil {
		return d.ofNode(nodeDown, node)
	}
	c := d.cause(causeKey{rackDown, n.GetRack()}, "rack "+n.GetRack())
	if c.problem == "" {
		c.problem = fmt.Sprintf("All %d nodes of the rack are down: %s.", len(nodes), text.FirstFew(nodes, itemsNamed))
		c.nextStep = "Check the rack's power and network, and start `gabion server` on its nodes."
		if i := slices.IndexFunc(nodes, func(node string) bool { return query.AwaitsServer(d.View.Node(node)) }); i >= 0 {
			c.nextStep += fmt.Sprintf(" Node %s was readmitted: %s", nodes[i], startReadmitted)
		} else if !slices.ContainsFunc(nodes, func(node string) bool { return d.downWithData[node] }) {
			c.nextStep += fmt.Sprintf(" They hold no volume data, so if they will not return, remove each, starting with `gabion node remove %s`.",
				text.ShellWord(nodes[0]))
		}
	}
	return c
}

// diskState returns the cause for a disk that stateCondition reports, and nil for any other.
func (d *diagnoser) diskState(disk *metapb.Disk) *cause {
	switch {
	case query.AwaitsSuccessor(d.View, disk):
		return d.ofDisk(rebuilding, disk)
	case disk.GetRemoved():
	case disk.GetState() == metapb.Disk_FAILED:
		return d.ofDisk(failureKind(disk), disk)
	case disk.GetState() == metapb.Disk_FULL:
		return d.ofDisk(diskFull, disk)
	case d.nearlyFull(disk):
		return d.ofDisk(diskNearlyFull, disk)
	}
	return nil
}

func failureKind(disk *metapb.Disk) causeKind {
	if awaited(disk) {
		return diskAwaited
	}
	return diskFailed
}

// diskConditions returns the conditions of the disks' states and impairments.
func (d *diagnoser) diskConditions(disks []*metapb.Disk) (list []*metapb.Condition) {
	for _, disk := range disks {
		if x := d.stateCondition(disk); x != nil {
			if len(list) < conditionsNamed { // each takes a pass over all disks
				d.addCulprit(x, disk)
			}
			d.diskState(disk).explains(x)
			list = append(list, x)
		}
	}
	return append(list, d.impairmentConditions(disks)...)
}

// retirement returns the reason why a disk's data must be elsewhere, now or soon, or nil.
func (d *diagnoser) retirement(disk *metapb.Disk) *cause {
	if c := d.outage(disk.GetNode()); c != nil {
		return c
	}
	switch {
	case disk.Impaired():
		return d.impairment(disk)
	case !d.reachable(disk.GetId()) && !disk.GetRemoved():
		return d.ofDisk(failureKind(disk), disk)
	case d.Corrupting(disk):
		return d.ofDisk(diskCorrupting, disk)
	case disk.GetLost():
		return d.ofDisk(rebuilding, disk)
	case disk.GetDrained():
		return d.ofDisk(draining, disk)
	}
	return nil
}

// leavingDisk records the condition of a drained or lost disk.
func (d *diagnoser) leavingDisk(disk *metapb.Disk, x *metapb.Condition, empty bool, obstacle string) {
	c := d.retirement(disk)
	switch own := c.kind == rebuilding || c.kind == draining; {
	case query.AwaitsSuccessor(d.View, disk): // the remedy of its state removes the obstacle
		if c.explains(d.stateCondition(disk)); obstacle != "" {
			obstacle = c.nextStep
		}
	case own && empty:
		d.ofDisk(diskEmpty, disk).explains(x)
	case own:
		c.explains(x)
		c.nextStep = "No action is required."
		if disk.GetDrained() {
			c.nextStep = "Do not remove the disk yet."
		}
		if obstacle != "" && !d.View.Rebalance().GetPaused() {
			obstacle += d.stuckAdvice(disk)
		}
	case empty && c.disk == disk.GetId():
		c.activity = fmt.Sprintf("The disk holds no volume data: `gabion disk remove %s` removes it.", disk.GetId())
	}
	if c.leaving = c.leaving || !empty; c.obstacle == "" {
		c.obstacle = obstacle
	}
}

// root returns the reason why a replica is not available.
func (d *diagnoser) root(r replica) *cause {
	disk := d.disks[r.disk]
	switch {
	case r.resyncs && !disk.Impaired() && d.Nodes.Missing(disk.GetNode()):
		c := d.ofNode(nodeMissing, disk.GetNode())
		c.problem, c.nextStep = "The node is unreachable, so its replicas miss writes.", "Check that `gabion server` runs on it. Keep the other nodes running."
		return c
	case r.resyncs && !disk.Impaired():
		return d.resync(disk.GetNode())
	case !r.reachable || disk.Impaired() || placement.Leaves(disk):
		return d.retirement(disk)
	case d.diskState(disk) != nil:
		return d.diskState(disk)
	}
	c := d.ofDisk(resyncOverdue, disk)
	if c.problem == "" {
		c.problem = fmt.Sprintf("Some replicas on disk %s have not caught up within --rebuild-after.", metadata.DiskName(disk))
		c.nextStep, c.disks = "Check the logs of their primaries, and the network.", []string{r.disk}
	}
	return c
}

func (d *diagnoser) resync(node string) *cause {
	c := d.ofNode(resyncing, node)
	if c.problem == "" {
		c.problem = "Some of its replicas missed writes, so their volumes are degraded."
		c.activity, c.nextStep = "Resyncing the replicas.", "No action is required. Keep the other nodes running until then."
		c.left = d.Estimates.resyncLeft(node)
	}
	return c
}

// traceReplicas counts every live volume for the causes that concern its disks. This explains all
// conditions of degraded volumes.
func (d *diagnoser) traceReplicas() {
	concern := map[string][]*cause{}
	for id, disk := range d.disks {
		state, retirement := d.diskState(disk), d.retirement(disk)
		if state == retirement {
			state = nil
		}
		for _, c := range []*cause{state, retirement} {
			if c != nil {
				concern[id], c.disks = append(concern[id], c), append(c.disks, id)
			}
		}
	}
	if len(concern) == 0 && len(query.OutOfSync(d.View)) == 0 {
		return
	}
	for l := range d.View.Layouts() {
		if d.View.Reclaimable(l.ID) {
			continue
		}
		replicas, least := d.replicas(l)
		for _, r := range replicas {
			for _, c := range concern[r.disk] {
				c.affects(l.Volume, r.awaited && c == d.root(r) || c.kind == diskFull && d.blocksSilently(l.Grant.GetNode(), r))
			}
			if r.out && least > 0 { // otherwise it waits for the other replicas
				d.traceOut(l, r)
			}
		}
	}
}

// traceOut makes sure that some cause tells of a replica that is out.
func (d *diagnoser) traceOut(l metadata.Layout, r replica) {
	const lacksRoom = " Some of its replicas lack the room to resync, so their volumes are degraded."
	c := d.root(r)
	c.affects(l.Volume, false)
	if r.overdue && (c.kind == resyncOverdue || c.kind == diskFailing) {
		c.overdue, c.obstacle = true, cmp.Or(c.obstacle, d.plannedObstacle(l.ID, r.disk))
	}
	if (c.kind == diskFull || c.kind == diskNearlyFull) && c.likeness == "" {
		c.problem, c.likeness = c.problem+lacksRoom, lacksRoom
	}
}

// traceReports records the conditions that servers report, and returns them.
func (d *diagnoser) traceReports(list []*metapb.Condition) []*metapb.Condition {
	var c *cause
	for i, x := range list {
		x = d.named(x)
		list[i] = completeCommands(x)
		switch vol, id, err := query.VolumeByID(d.View, x.GetVolumeId()); {
		case err == nil:
			c = d.traceVolumeReport(vol, d.View.Layout(id), x)
		case x.GetObject() == liveness.OmittedObject && c != nil: // counts the rest of a server's list, which is sorted
		default:
			c = d.newCause(serverProblem, x.GetObject())
			c.label, c.likeness = NameDisks(d.View, x.GetObject()), x.GetRemedy()
		}
		c.explains(list[i])
	}
	return list
}

// traceVolumeReport returns the cause of what a primary reports. A primary warns of a replica that
// is out before anything else, and reports an error if requests wait for a replica or for space.
func (d *diagnoser) traceVolumeReport(vol *metapb.Volume, l metadata.Layout, x *metapb.Condition) *cause {
	blocked := x.GetSeverity() == metapb.Condition_ERROR
	replicas, least := d.replicas(l)
	for _, r := range replicas {
		disk := d.disks[r.disk]
		switch {
		case blocked && !r.out && (!r.reachable || disk.Stalled()):
			d.root(r).affects(vol, true)
			return d.root(r)
		case blocked && !r.out && disk.GetState() == metapb.Disk_FULL:
			d.diskState(disk).affects(vol, true)
			return d.diskState(disk)
		case !blocked && !r.available() && (least > 0 || r.awaited):
			c := d.root(r)
			hindered := c.kind == diskNearlyFull || c.kind == resyncing && d.Nodes.UpFor(disk.GetNode(), d.DownAfter)
			if (hindered || c.kind == resyncOverdue) && x.ResyncLeft == nil {
				c.nextStep, c.left = fmt.Sprintf("The primary of volume %s reports: %s %s", volumeName(vol), x.GetProblem(), x.GetRemedy()), 0
				if c.kind == resyncing {
					c.activity = "Retrying the resync."
				}
			}
			return c
		}
	}
	kind := volumeProblem
	if blocked {
		kind = volumeBlocked
	}
	c := d.ofVolumes(kind, x.GetRemedy()) // a primary has one remedy for each kind of problem
	c.affects(vol, blocked)
	return c
}

// traceQuorum records the condition of the quorum's fault tolerance. The outage of a missed voter
// explains it.
func (d *diagnoser) traceQuorum(x *metapb.Condition, missedVoters []string) {
	for _, node := range missedVoters {
		if c := d.outage(node); c != nil {
			c.problem += " The metadata quorum may not survive another failure."
			return
		}
	}
	d.each(quorumAtRisk, x)
}
