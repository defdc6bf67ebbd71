package service

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

func condition(severity metapb.Condition_Severity, object, problem, remedy string) *metapb.Condition {
	return &metapb.Condition{Severity: severity, Object: object, Problem: problem, Remedy: remedy}
}

// conditions lists the cluster's problems: nodes, disks, the nodes' own reports, volumes, then
// settings. It records their causes in d, except those of degraded volumes, which traceReplicas finds.
func (s *Service) conditions(d *diagnosis, disks []*metapb.Disk) []*metapb.Condition {
	v := d.view
	d.plan, _ = s.currentPlan(v)
	return slices.Concat(
		s.nodeConditions(d),
		d.each(tooFewNodes, defaultReplicaConditions(v)...),
		d.diskConditions(disks),
		s.leavingConditions(d, disks),
		d.traceComplaints(s.nodes.complaints(v)),
		s.degraded(v, d.plan),
		planConditions(d),
		unplaceableConditions(d),
		s.integrityConditions(d),
		s.recoveryConditions(d),
		s.scheduleConditions(d),
		doomedSchedules(d),
		loadConditions(d),
		s.slowReverts(d),
		s.slowCuts(d),
		d.each(sharedFileSystem, sharedFileSystems(disks)...),
		d.each(nodeCordoned, cordonConditions(v)...),
		d.each(tlsIncomplete, s.tlsConditions(v)...),
	)
}

// degradedNamed bounds the degraded volumes in a status; a rack failure can degrade all of them.
const degradedNamed = 20

// degraded are the volumes that have replicas which are out or unreachable.
func (s *Service) degraded(v *metadata.View, p *plan) (list []*metapb.Condition) {
	more := 0
	for vol := range s.degradedVolumes(v) {
		if len(list) == degradedNamed {
			more++
			continue
		}
		list = append(list, s.degradation(v, p, vol)...)
	}
	if more > 0 {
		list = append(list, condition(metapb.Condition_WARNING, "cluster",
			fmt.Sprintf("%s degraded.", moreVolumes(more)), "Resolve the listed volumes first: the others usually have the same cause."))
	}
	return list
}

func moreVolumes(n int) string {
	if n == 1 {
		return "1 more volume is"
	}
	return fmt.Sprintf("%d more volumes are", n)
}

// degradation says which disks of a volume are out, as one condition, if any is.
func (s *Service) degradation(v *metadata.View, p *plan, vol *metapb.Volume) []*metapb.Condition {
	id, err := metapb.ParseVolumeID("volume id", vol.GetId())
	if err != nil {
		return nil
	}
	var out, gone []string
	moves, obstacle := true, ""
	for _, m := range v.Copies(id) {
		if m.GetState() != metapb.Member_OUT {
			continue
		}
		node := diskOf(v, m.GetDiskId()).GetNode()
		where := "disk " + m.GetDiskId()
		if node == "" {
			where = fmt.Sprintf("disk %s, which no server has", m.GetDiskId())
		}
		out = append(out, where)
		if obstacle == "" {
			obstacle = s.recoveryObstacle(v, p, id, m)
		}
		moves = moves && m.GetLeaving()
		if !s.shownUp(v, node) {
			gone = append(gone, where)
		}
	}
	if out == nil {
		return s.unreachableReplicas(v, vol, id)
	}
	if s.blocked(v, id) {
		return []*metapb.Condition{condition(metapb.Condition_ERROR, "volume "+vol.GetName(),
			fmt.Sprintf("I/O is blocked: part of the volume has no reachable in-sync replica. Newer writes are missing on %s.", strings.Join(out, " and ")),
			fmt.Sprintf("Start the servers of its other disks; I/O then resumes automatically. If none will return, `gabion volume declare-lost %s` shows the remaining replicas and the data that would be lost.", vol.GetId()))}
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
	return []*metapb.Condition{condition(metapb.Condition_WARNING, "volume "+vol.GetName(),
		fmt.Sprintf("It is degraded: newer writes are missing on %s.", strings.Join(out, " and ")), remedy)}
}

// recoveryObstacle says what keeps a replica that is out from being rebuilt, or from resyncing on a
// node that is up; empty: nothing that the leader knows of.
func (s *Service) recoveryObstacle(v *metadata.View, p *plan, id block.VolumeID, m *metapb.Member) string {
	switch d := diskOf(v, m.GetDiskId()); {
	case m.GetLeaving():
		return s.hindrance(v, p, id, d.GetId())
	case s.shownUp(v, d.GetNode()) && s.nodes.asReported([]*metapb.Disk{d})[0].Stalled():
		return "The replica resyncs when its disk is neither hung nor unreachable. Otherwise it is rebuilt after --rebuild-after."
	case s.shownUp(v, d.GetNode()) && s.nodes.failed(v, d.GetId()):
		return fmt.Sprintf("The replica cannot resync, because its disk has failed: repair it, or rebuild elsewhere with `gabion disk drain %s`.", d.GetId())
	case s.shownUp(v, d.GetNode()) && m.GetFull():
		return "Its disk is short of space. The replica resyncs when the disk has room, or moves when another disk can take it. " + spaceRemedy
	}
	return ""
}

func (s *Service) nodeConditions(d *diagnosis) (list []*metapb.Condition) {
	v, holds := d.view, map[string]bool{}
	for id := range v.Contents(func(disk *metapb.Disk) bool { return !d.up[disk.GetNode()] }) {
		holds[diskOf(v, id).GetNode()] = true
	}
	for _, n := range v.Nodes() {
		if c := d.outage(n.GetName()); c != nil {
			remedy := "Start `gabion server` on it, or check its log and network."
			if !holds[n.GetName()] {
				remedy = fmt.Sprintf("Start `gabion server` on it. It holds no volume data, so if it will not return, run `gabion node remove %s`.", n.GetName())
			}
			list = append(list, condition(metapb.Condition_ERROR, "node "+n.GetName(),
				"The node is down: it has sent no heartbeat for "+s.silence(v, n.GetName())+".", remedy))
			c.explains(list[len(list)-1])
		}
	}
	return list
}

// defaultReplicaConditions reports why a volume with the default policy cannot be created.
func defaultReplicaConditions(v *metadata.View) (list []*metapb.Condition) {
	serving := map[string]bool{}
	for _, d := range v.Disks() {
		if d.GetNode() != "" && d.GetState() != metapb.Disk_FAILED {
			serving[d.GetNode()] = true
		}
	}
	switch want := int(v.Cluster().GetDefaultReplicas()); {
	case len(serving) > 0 && mayHave(v, &metapb.Policy{Replicas: uint32(want)}) != nil:
		list = append(list, condition(metapb.Condition_WARNING, "cluster",
			fmt.Sprintf("New volumes get %d replicas by default, but some servers run a release that supports only one.", want),
			"Upgrade them, or create volumes with --replicas 1."))
	case len(serving) == 0:
		list = append(list, condition(metapb.Condition_ERROR, "cluster",
			"No disk is registered, so no volume can be created.", "Start a server with --disk DIR, or run `gabion disk add NODE PATH`."))
	case len(serving) < want:
		list = append(list, condition(metapb.Condition_WARNING, "cluster",
			fmt.Sprintf("New volumes get %d replicas by default, but only %s disks.", want, nodesHave(len(serving))),
			fmt.Sprintf("Create volumes with --replicas %d, or add nodes; the default is set once, by --default-replicas with --bootstrap.", len(serving))))
	}
	return list
}

func nodesHave(n int) string {
	if n == 1 {
		return "1 node has"
	}
	return fmt.Sprintf("%d nodes have", n)
}

// silence describes the time since a node was last heard from.
func (s *Service) silence(v *metadata.View, node string) string {
	at, _ := s.nodes.lastSeen(node)
	since := func(t time.Time) string { return s.config.Clock().Sub(t).Round(time.Second).String() }
	switch outage := v.Outage(node); {
	case !at.IsZero():
		return since(at)
	case outage == nil:
		return "the whole term of the current leader"
	case outage.GetEarlier():
		return "at least " + since(time.Unix(0, outage.GetSince()))
	default:
		return since(time.Unix(0, outage.GetSince()))
	}
}

const spaceRemedy = "To make room, add a disk (`gabion disk add NODE PATH`), delete or trim volumes, or grow the file system."

func diskConditions(disks []*metapb.Disk) (list []*metapb.Condition) {
	for _, d := range disks {
		object := "disk " + d.GetId()
		switch {
		case d.GetRemoved():
		case d.GetState() == metapb.Disk_FAILED:
			list = append(list, condition(metapb.Condition_ERROR, object,
				fmt.Sprintf("Disk %s failed: %s.", d.GetId(), cmp.Or(d.GetProblem(), "no reason was given")),
				fmt.Sprintf("Check the kernel log and the mount. The server reopens the disk automatically once it works. If it is broken, see `gabion disk replace %s`.", d.GetId())))
		case d.GetState() == metapb.Disk_FULL:
			list = append(list, condition(metapb.Condition_ERROR, object,
				fmt.Sprintf("Disk %s is full.", d.GetId()),
				spaceRemedy+" Blocked writes then resume automatically."))
		case placement.AboveHighWater(d):
			list = append(list, condition(metapb.Condition_WARNING, object,
				fmt.Sprintf("Disk %s is nearly full: %s of %s is free.", d.GetId(), block.FormatSize(d.GetAvailable()), block.FormatSize(d.GetCapacity())),
				"`gabion rebalance` shows whether data is moving to other disks. "+spaceRemedy))
		}
	}
	return list
}

// volumeConditions lists the problems of a volume that the leader knows of.
func (s *Service) volumeConditions(v *metadata.View, vol *metapb.Volume, id block.VolumeID) (list []*metapb.Condition) {
	if vol.GetRecovery() != nil {
		return s.closedConditions(v, vol)
	}
	if vol.GetSource().GetPending() {
		return s.slowCut(v, vol)
	}
	if vol.GetRevert().GetPending() {
		return s.slowRevert(v, vol)
	}
	object, grant, waits := "volume "+vol.GetName(), v.Grant(id), false
	if node := grant.GetNode(); node != "" && !s.shownUp(v, node) {
		problem := fmt.Sprintf("Its primary, node %s, is down: it has sent no heartbeat for %s", node, s.silence(v, node))
		next, err := s.next(v, id, "", func(node string) bool { return s.shownUp(v, node) })
		if waits = err != nil; waits {
			list = append(list, condition(metapb.Condition_ERROR, object, problem+". I/O is blocked.",
				"Start `gabion server` on that node, or check its log and network. I/O resumes automatically when it returns."))
		} else {
			list = append(list, condition(metapb.Condition_WARNING, object, problem+".",
				fmt.Sprintf("Node %s or another node takes over as soon as a client uses the volume.", next.GetName())))
		}
	}
	list = append(list, s.memberConditions(v, id, grant.GetNode())...)
	p, _ := s.currentPlan(v)
	list = append(list, policyConditions(v, p, id)...)
	list = append(list, s.moving(v, p, vol, id)...)
	list = append(list, s.degradation(v, p, vol)...)
	list = append(list, s.volumeIntegrity(v, vol)...)
	list = append(list, s.volumeSchedules(vol)...)
	if c := doomedSchedule(v, vol); c != nil {
		list = append(list, c)
	}
	list = append(list, loadCondition(vol)...)
	list = append(list, slices.DeleteFunc(s.nodes.complaints(v), func(c *metapb.Condition) bool { return c.GetObject() != object })...)
	for _, a := range v.Attachments(id) {
		if a.GetRevoking() {
			list = append(list, condition(metapb.Condition_WARNING, object,
				fmt.Sprintf("It is being detached from node %s: the primary, node %s, has not yet confirmed that the attachment's I/O has stopped.", a.GetNode(), grant.GetNode()),
				confirmation(waits)))
		}
	}
	if c := hardwareOf(v).unplaceable(vol); c != nil {
		list = append(list, c)
	} else if vol.GetWantedSize() > vol.GetSize() {
		list = append(list, condition(metapb.Condition_WARNING, object,
			fmt.Sprintf("It is growing to %s: the primary, node %s, has not yet confirmed the new size.", block.FormatSize(vol.GetWantedSize()), grant.GetNode()), confirmation(waits)))
	}
	return list
}

// confirmation is the remedy for an intent that the primary has not confirmed.
func confirmation(down bool) string {
	if down {
		return "The operation completes when the primary is back."
	}
	return "This normally takes a moment. If it persists, check the primary's log."
}

// memberConditions lists the problems of a volume's disks and of their nodes, except the primary's
// node.
func (s *Service) memberConditions(v *metadata.View, id block.VolumeID, primary string) (list []*metapb.Condition) {
	disks := s.nodes.disks(v)
	for _, m := range v.Copies(id) {
		i := slices.IndexFunc(disks, func(d *metapb.Disk) bool { return d.GetId() == m.GetDiskId() })
		if i < 0 {
			continue
		}
		list = append(list, diskConditions(disks[i:i+1])...)
		if x := progressCondition(disks[i]); x != nil {
			list = append(list, x)
		}
		if node := disks[i].GetNode(); node != "" && node != primary && !s.shownUp(v, node) {
			list = append(list, condition(metapb.Condition_ERROR, "node "+node,
				fmt.Sprintf("The node is down, so the volume's replica on disk %s is unreachable.", m.GetDiskId()),
				"Start `gabion server` on it, or check its log and network."))
		}
	}
	return list
}
