package diagnosis

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/planner"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// degradedConditions lists the volumes with a replica that is out, then the detached ones with a
// replica that is unreachable. A detached volume is usually closed, so no primary marks its
// replicas out when a disk dies.
func (in *Input) degradedConditions() []*metapb.Condition {
	var list namedList
	v, seen := in.View, map[string]bool{}
	add := func(vol *metapb.Volume) {
		if seen[vol.GetId()] = true; query.Live(v, vol) {
			list.add(func() *metapb.Condition { return in.degradation(vol) })
		}
	}
	for vol := range v.Degraded() {
		add(vol)
	}
	contents := v.Contents(func(d *metapb.Disk) bool { return in.Nodes.Unreachable(v, d) })
	for _, disk := range slices.Sorted(maps.Keys(contents)) {
		for _, id := range contents[disk].Volumes {
			if vol := v.Volume(id); !seen[vol.GetId()] && vol.GetRecovery() == nil && len(v.Attachments(id)) == 0 {
				add(vol)
			}
		}
	}
	return list.volumeConditions(metapb.Condition_WARNING, "degraded", "Resolve the listed volumes first: the others usually have the same cause.")
}

// degradation says which disks of a volume are out, as one condition, if any is.
func (in *Input) degradation(vol *metapb.Volume) *metapb.Condition {
	v, id := in.View, query.ID(vol.GetId())
	var out, gone []string
	moves, obstacle := true, ""
	for _, m := range v.Replicas(id) {
		if m.GetState() != metapb.Replica_OUT {
			continue
		}
		node := query.Disk(v, m.GetDiskId()).GetNode()
		where := "disk " + in.diskName(m.GetDiskId())
		if node == "" {
			where += ", which no server has"
		}
		out = append(out, where)
		if obstacle == "" {
			obstacle = in.recoveryObstacle(id, m)
		}
		moves = moves && m.GetLeaving()
		if !in.Nodes.ShownUp(v, node) {
			gone = append(gone, where)
		}
	}
	if out == nil {
		return in.unreachableReplicas(vol, id)
	}
	if in.Nodes.Blocked(v, id) {
		return volumeCondition(metapb.Condition_ERROR, vol,
			fmt.Sprintf("I/O is blocked: part of the volume has no reachable in-sync replica. Newer writes are missing on %s.", strings.Join(out, " and ")),
			fmt.Sprintf("Start the servers of its other disks; I/O then resumes automatically. If none will return, `gabion volume declare-lost %s` shows the remaining replicas and the data that would be lost.", vol.GetId()))
	}
	remedy := fmt.Sprintf("The replica resyncs automatically. If this persists, check the log of the primary, node %s.", v.Grant(id).GetNode())
	switch {
	case obstacle != "":
		remedy = obstacle
	case moves:
		remedy = "No action is required: the replica is being rebuilt on other disks."
	case gone != nil:
		remedy = fmt.Sprintf("Start `gabion server` with %s; the replica then resyncs automatically.", strings.Join(gone, " and "))
	}
	return volumeCondition(metapb.Condition_WARNING, vol,
		fmt.Sprintf("It is degraded: newer writes are missing on %s.", strings.Join(out, " and ")), remedy)
}

// recoveryObstacle says what keeps a replica that is out from being rebuilt, or from resyncing on a
// node that is up; empty: nothing that the leader knows of.
func (in *Input) recoveryObstacle(id block.VolumeID, m *metapb.Replica) string {
	v := in.View
	switch d := query.Disk(v, m.GetDiskId()); {
	case query.AwaitsSuccessor(v, d):
		return "The disk is being replaced. " + in.swapRemedy(d)
	case m.GetLeaving():
		return in.moveObstacle(id, d.GetId())
	case in.Nodes.Absences().Overdue[query.Replica{Volume: id, Disk: d.GetId()}]:
		return cmp.Or(in.moveObstacle(id, d.GetId()), "The replica has not caught up within --rebuild-after, and is being rebuilt on other disks.")
	case in.Nodes.Latest(d).GetImpairment() == metapb.Disk_FAILING:
		return "Its disk keeps failing. Unless the replica catches up, it is rebuilt after --rebuild-after."
	case in.Nodes.ShownUp(v, d.GetNode()) && in.Nodes.Latest(d).Stalled():
		return "The replica resyncs when its disk is neither hung nor unreachable. Otherwise it is rebuilt after --rebuild-after."
	case in.Nodes.ShownUp(v, d.GetNode()) && in.Nodes.Failed(v, d.GetId()):
		return "The replica cannot resync, because its disk has failed: repair it, or " + in.replacement(d) + "."
	case in.Nodes.ShownUp(v, d.GetNode()) && m.GetFull():
		return "Its disk is short of space. The replica resyncs when the disk has room, or moves when another disk can take it. " + spaceRemedy(d)
	}
	return ""
}

// unreachableReplicas is the condition of a detached volume whose replicas are all in sync, if
// some of them cannot be reached.
func (in *Input) unreachableReplicas(vol *metapb.Volume, id block.VolumeID) *metapb.Condition {
	v := in.View
	var disks []string
	for _, m := range v.Replicas(id) {
		if in.Nodes.Unreachable(v, query.Disk(v, m.GetDiskId())) {
			disks = append(disks, "disk "+in.diskName(m.GetDiskId()))
		}
	}
	if disks == nil || len(v.Attachments(id)) > 0 {
		return nil
	}
	where := strings.Join(disks, " and ")
	if in.Nodes.Blocked(v, id) {
		return volumeCondition(metapb.Condition_ERROR, vol,
			fmt.Sprintf("Part of it has no reachable replica: %s cannot be reached.", where), "Bring the disk or its server back.")
	}
	return volumeCondition(metapb.Condition_WARNING, vol,
		fmt.Sprintf("It is degraded: %s cannot be reached.", where),
		"Bring the disk or its server back. Otherwise the replica is rebuilt on another server after --rebuild-after.")
}

// planConditions reports a pause, and the volumes whose layout violates their policy.
func (d *diagnoser) planConditions() (list []*metapb.Condition) {
	v := d.View
	if v.Rebalance().GetPaused() {
		list = d.each(rebalancePaused, condition(metapb.Condition_WARNING, "cluster",
			"Rebalancing is paused: only rebuilds and moves that writes wait for run.", "Run `gabion rebalance resume`."))
	}
	seen := map[block.VolumeID]bool{}
	for _, problem := range d.Plan.Problems {
		vol := v.Volume(problem.Volume)
		if problem.Reason != metapb.Move_POLICY || vol == nil || !query.Live(v, vol) {
			continue
		}
		if d.policyProblem(vol, problem); seen[problem.Volume] {
			continue
		}
		if seen[problem.Volume] = true; len(seen) <= conditionsNamed {
			list = append(list, d.policyConditions(problem.Volume)...)
		}
	}
	all := namedList{list, max(len(seen)-conditionsNamed, 0)}
	return all.volumeConditions(metapb.Condition_WARNING, "not placed according to policy", "See `gabion rebalance`.")
}

func (d *diagnoser) policyProblem(vol *metapb.Volume, problem planner.Problem) {
	c := d.ofVolumes(policyChange, "")
	if problem.Blocked && problem.Disk == "" && slices.ContainsFunc(d.View.Replicas(problem.Volume), func(m *metapb.Replica) bool {
		return d.Nodes.Failed(d.View, m.GetDiskId())
	}) {
		return // the failed disk's cause covers the groups that were allocated without it
	}
	if problem.Blocked {
		c = d.ofVolumes(policyUnmet, "")
	} else if !query.IsPaused(d.View, problem.Reason, false) {
		c.activity, c.left = "Moving data to other disks.", d.Estimates.left[task{reason: problem.Reason}]
	}
	c.includes(vol, false, func() *metapb.Condition { return d.violation(vol, problem) })
}

func (in *Input) violation(vol *metapb.Volume, problem planner.Problem) *metapb.Condition {
	return in.named(volumeCondition(metapb.Condition_WARNING, vol, problem.Cause, problem.Advice()))
}

// policyConditions lists the ways in which a volume differs from its wanted policy.
func (in *Input) policyConditions(id block.VolumeID) (list []*metapb.Condition) {
	vol := in.View.Volume(id)
	for _, problem := range in.Plan.ByVolume[id] {
		if problem.Reason == metapb.Move_POLICY {
			list = append(list, in.violation(vol, problem))
		}
	}
	now, wanted := vol.GetPolicy(), vol.Wanted()
	if list == nil && now.GetReplicas() < wanted.GetReplicas() { // the plan may be older than the volume
		list = append(list, volumeCondition(metapb.Condition_WARNING, vol,
			fmt.Sprintf("It is degraded: it has data with %d of %d replicas.", now.GetReplicas(), wanted.GetReplicas()), "See `gabion rebalance`."))
	}
	if now.GetDurability() != wanted.GetDurability() {
		list = append(list, volumeCondition(metapb.Condition_WARNING, vol,
			"Write-through is not in effect yet: the primary has not confirmed that it synced every replica.", confirmation(false)))
	}
	return list
}

// plannedObstacle says why the planner cannot move a volume off a disk now. It is empty if it can.
func (in *Input) plannedObstacle(id block.VolumeID, disk string) string {
	v := in.View
	for _, problem := range in.Plan.ByVolume[id] {
		if problem.Blocked && problem.Disk == disk {
			return NameDisks(v, problem.Advice())
		}
	}
	if m := v.Move(id); !query.Disk(v, disk).GetLost() && query.IsPaused(v, m.GetReason(), m.GetUrgent()) {
		return fmt.Sprintf("Volume %s cannot move while rebalancing is paused: run `gabion rebalance resume`.", volumeName(v.Volume(id)))
	}
	return ""
}

// leavingConditions reports the progress of draining and lost disks, and any obstacles.
func (d *diagnoser) leavingConditions(disks []*metapb.Disk) []*metapb.Condition {
	var list namedList
	contents := d.leftToMove()
	for _, disk := range disks {
		left := contents[disk.GetId()]
		if !placement.Leaves(disk) || left.ExtentGroups == 0 && !disk.GetDrained() && !d.up[disk.GetNode()] { // the node's condition covers it
			continue
		}
		obstacle := d.leavingObstacle(disk, left)
		c := leavingCondition(disk, left, obstacle)
		d.leavingDisk(disk, c, left.ExtentGroups == 0, obstacle)
		list.add(func() *metapb.Condition { return c })
	}
	return list.conditions("draining or lost disk", "See `gabion disk list`.")
}

func leavingCondition(d *metapb.Disk, left metadata.Content, obstacle string) *metapb.Condition {
	object, what := "disk "+d.GetId(), "Disk "+metadata.DiskName(d)+" "+whyLeaves(d, left.ExtentGroups == 0)
	if left.ExtentGroups == 0 {
		return condition(metapb.Condition_WARNING, object, what+" and holds no volume data: it can be removed.", removal(d))
	}
	remedy := "The data moves to other disks automatically."
	if d.GetDrained() {
		remedy += " Do not remove the disk yet."
	}
	return condition(metapb.Condition_WARNING, object,
		fmt.Sprintf("%s and still holds %s of %s.", what, text.Count(left.ExtentGroups, "extent group"), text.Count(len(left.Volumes), "volume")), cmp.Or(obstacle, remedy))
}

// leavingObstacle is why some data cannot leave a disk now, empty if all can.
func (in *Input) leavingObstacle(d *metapb.Disk, left metadata.Content) string {
	volumes := left.Volumes
	if live := query.OnlyLive(in.View, volumes); len(live) > 0 {
		volumes = live
	}
	for i, id := range volumes {
		if i >= obstaclesSought && in.plannedObstacle(id, d.GetId()) == "" {
			continue
		}
		if why := in.moveObstacle(id, d.GetId()); why != "" {
			return why
		}
	}
	return ""
}

// obstaclesSought is how many of a disk's volumes are checked for obstacles that the plan does not
// list. They are usually the same for all.
const obstaclesSought = 3

// whyLeaves describes a leaving disk. It says "drained" only of an empty one, because an operator
// may pull the disk on reading that.
func whyLeaves(d *metapb.Disk, empty bool) string {
	switch {
	case d.GetRemoved():
		return "was removed"
	case d.GetDrained() && empty:
		return "is drained"
	case d.GetDrained():
		return "is draining"
	}
	return "has been unavailable for longer than --rebuild-after"
}

// removal is the remedy for a leaving disk that is empty.
func removal(d *metapb.Disk) string {
	remedy := fmt.Sprintf("Run `gabion disk remove %s`.", d.GetId())
	if d.GetNode() == "" {
		return remedy
	}
	remedy += fmt.Sprintf(" If the node's other disks are not needed either, run `gabion node drain %s --wait`, "+
		"stop the server and run `gabion node remove %[1]s`.", text.ShellWord(d.GetNode()))
	if d.GetDrained() {
		remedy += fmt.Sprintf(" To use it again: `gabion disk drain %s --undo`.", d.GetId())
	}
	return remedy
}

// moveObstacle is why a volume cannot be moved off a disk now, empty if it can.
func (in *Input) moveObstacle(id block.VolumeID, disk string) string {
	if vol := in.View.Volume(id); in.Nodes.Blocked(in.View, id) {
		return fmt.Sprintf("Volume %s cannot move: part of it has no reachable in-sync replica to copy from: %s.",
			volumeName(vol), query.NoReplica(vol))
	}
	return in.plannedObstacle(id, disk)
}

// moving reports a volume's draining and lost disks, and any obstacles. It leaves a replica that is
// out on a dead node to degradation.
func (in *Input) moving(vol *metapb.Volume, id block.VolumeID) (list []*metapb.Condition) {
	for _, m := range in.View.Replicas(id) {
		if !m.GetLeaving() || m.GetState() == metapb.Replica_OUT && in.downNode(m) != "" {
			continue
		}
		d := query.Disk(in.View, m.GetDiskId())
		remedy := cmp.Or(in.moveObstacle(id, d.GetId()), "The data moves automatically.")
		list = append(list, volumeCondition(metapb.Condition_WARNING, vol,
			fmt.Sprintf("Disk %s %s: the volume's data on it must move to other disks.", metadata.DiskName(d), whyLeaves(d, false)), remedy))
	}
	return list
}
