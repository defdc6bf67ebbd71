// Package diagnosis finds a cluster's conditions, their root causes and the health of its volumes.
// Its results are pure functions of an Input. See DESIGN.md.
package diagnosis

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/inventory"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Input is what a server knows at one moment.
type Input struct {
	View  *metadata.View
	Nodes *liveness.Observations // may change during a call
	Now   time.Time
	// Space returns the same account in every call. The first may be costly. If it is nil, all used
	// space counts as live.
	Space func() *space.Account

	Shares  map[string]leader.ShareProblem // by volume id
	Surveys []*metapb.TargetSurvey         // by target

	// The server's settings, as in service.Config.
	DownAfter, RebuildAfter, ScrubInterval time.Duration
	CorruptionLimit                        int

	// The leader's work. Only Status and VolumeConditions use it.
	Plan           *leader.Plan
	Estimates      Estimates
	DrainObstacles map[string]string   // why a corrupting disk is not drained, by id
	Inventory      inventory.Inventory // after a quorum recovery
	UnlistedDisks  int                 // that the inventory still waits for
	AwaitedClients []string            // that delay the end of a CA rotation

	LateScrubs map[string]leader.LateScrubs // by disk id; only Status uses it
}

// Status returns the counts of nodes and disks, the capacity, the fault tolerance, the conditions
// and their causes. It leaves the other fields to the caller.
func (in *Input) Status(q Quorum) *metapb.GetStatusResponse {
	in = new(*in)
	in.Nodes = in.Nodes.Snapshot() // the causes rely on reading the same twice
	if q.Unconfirmed != nil {      // only the leader knows the sizes of images
		in.Space = nil
	}
	v, out := in.View, &metapb.GetStatusResponse{}
	d, equipped := newDiagnoser(in), query.NodesWithDisks(v)
	for _, n := range v.Nodes() {
		out.Nodes++
		if d.up[n.GetName()] {
			out.NodesUp++
		}
		if !equipped[n.GetName()] {
			out.NodesWithoutDisks++
		}
	}
	orphaned := query.Remaining(v, func(disk *metapb.Disk) bool { return disk.GetNode() == "" })
	orphanedAndEmpty := func(disk *metapb.Disk) bool {
		return disk.GetNode() == "" && orphaned[disk.GetId()].ExtentGroups == 0 && !query.AwaitsSuccessor(v, disk)
	}
	disks := slices.DeleteFunc(in.Nodes.Disks(v), orphanedAndEmpty)
	for _, disk := range disks {
		out.Disks++
		if disk.GetState() == metapb.Disk_ONLINE && !disk.Stalled() && d.up[disk.GetNode()] {
			out.DisksOnline++
		}
	}
	addCapacity(out, disks)
	switch {
	case q.Unconfirmed != nil: // only the leader knows which nodes are up
		out.Conditions = append(d.leaderlessConditions(q), d.diskConditions(disks)...)
	case v.Cluster() != nil:
		out.Conditions = d.conditions(disks)
		faultTolerance, quorum := d.quorumConditions(q)
		out.FaultTolerance, out.Conditions, out.Backups = faultTolerance, append(out.Conditions, quorum...), d.backups
		for _, s := range in.Surveys {
			out.BackupsSurveyedAt = max(out.BackupsSurveyedAt, s.GetSurveyedAt())
		}
		d.traceReplicas()
		d.describeActivity()
	}
	out.Conditions, out.Causes = Bound(out.Conditions), d.result()
	return out
}

// conditions lists the cluster's problems: nodes, disks, the nodes' own reports, volumes, then
// settings. It records their causes, except those of degraded volumes, which traceReplicas finds.
func (d *diagnoser) conditions(disks []*metapb.Disk) []*metapb.Condition {
	v := d.View
	return slices.Concat(
		d.nodeConditions(),
		d.each(tooFewNodes, defaultReplicaConditions(v)...),
		d.diskConditions(disks),
		d.leavingConditions(disks),
		d.vacateConditions(),
		d.traceReports(d.liveReports()),
		d.waitConditions(),
		d.degradedConditions(),
		d.shareConditions(),
		d.planConditions(),
		d.unplaceableConditions(),
		d.mixedConditions(),
		d.preallocationConditions(disks),
		d.integrityConditions(),
		d.lateScrubConditions(),
		d.recoveryConditions(),
		d.scheduleConditions(),
		d.restoreConditions(),
		d.repositoryConditions(),
		d.findingConditions(),
		d.each(clockSkew, d.clockConditions()...),
		d.loadConditions(),
		d.unclaimedConditions(),
		d.slowReverts(),
		d.slowClones(),
		d.each(sharedFileSystem, sharedFileSystems(disks)...),
		d.each(settingIgnored, d.settingConditions()...),
		d.each(maintenance, d.maintenanceConditions()...),
		d.cordons(),
		d.each(tlsIncomplete, d.tlsConditions()...),
	)
}

// VolumeConditions lists the problems of a volume that the leader knows of. If its primary is down,
// successor returns the node that would take over, or nil.
func (in *Input) VolumeConditions(id block.VolumeID, successor func() *metapb.Node) []*metapb.Condition {
	absent := func(c *metapb.Condition) bool { return c == nil }
	return Bound(slices.DeleteFunc(in.volumeConditions(id, successor), absent))
}

func (in *Input) volumeConditions(id block.VolumeID, successor func() *metapb.Node) (list []*metapb.Condition) {
	v, vol := in.View, in.View.Volume(id)
	if vol.GetRecovery() != nil { // its other conditions would rest on stale metadata
		return append(list, in.closedCondition(vol))
	}
	if vol.GetSource().GetPending() {
		return append(list, in.slowClone(vol))
	}
	if vol.GetRevert().GetPending() {
		return append(list, in.slowRevert(vol))
	}
	grant := v.Grant(id)
	ofPrimary := in.primaryOutage(vol, grant.GetNode(), successor)
	waits := ofPrimary.GetSeverity() == metapb.Condition_ERROR
	list = in.replicaConditions(vol, ofPrimary)
	list = append(list, in.slowCondition(id))
	list = append(list, in.policyConditions(id)...)
	list = append(list, in.moving(vol, id)...)
	list = append(list, in.volumeIntegrity(vol)...)
	list = append(list, in.volumeSchedules(vol)...)
	list = append(list, restoreCondition(vol, in.Restorability(vol)))
	list = append(list, in.loadCondition(vol), in.shareCondition(vol), in.localityCondition(vol), in.mixedCondition(vol), in.preallocationCondition(vol))
	for _, c := range in.reportsOn(vol) {
		if !in.repeatsOutage(id, c) {
			list = append(list, in.named(c))
		}
	}
	for _, a := range v.Attachments(id) {
		if a.GetRevoking() {
			list = append(list, volumeCondition(metapb.Condition_WARNING, vol,
				fmt.Sprintf("It is being detached from node %s: the primary, node %s, has not yet confirmed that the attachment's I/O has stopped.", a.GetNode(), grant.GetNode()),
				confirmation(waits)))
		}
	}
	if c := hardwareOf(v).unplaceable(vol); c != nil {
		list = append(list, c)
	} else if vol.GetWantedSize() > vol.GetSize() {
		list = append(list, volumeCondition(metapb.Condition_WARNING, vol,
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

// liveReports returns the conditions that servers report, except those of reclaimable volumes. A
// count of omitted warnings goes with the condition before it.
func (in *Input) liveReports() (list []*metapb.Condition) {
	live := true
	for _, c := range in.Nodes.Conditions(in.View) {
		if c.GetObject() != liveness.OmittedObject || c.GetSeverity() == metapb.Condition_ERROR {
			live = !in.View.Reclaimable(query.ID(c.GetVolumeId()))
		}
		if live {
			list = append(list, c)
		}
	}
	return list
}

// reportsOn returns the conditions that servers report of a volume.
func (in *Input) reportsOn(vol *metapb.Volume) []*metapb.Condition {
	list := slices.DeleteFunc(in.Nodes.Conditions(in.View), func(c *metapb.Condition) bool { return c.GetVolumeId() != vol.GetId() })
	for i, c := range list {
		list[i] = completeCommands(c)
	}
	return list
}

// Delay is the most specific known reason why a volume's primary does not confirm an intent.
func (in *Input) Delay(id block.VolumeID) string {
	v := in.View
	node := v.Grant(id).GetNode()
	if v.Node(node) != nil && !in.Nodes.Up(node) {
		return "that node is down; the request completes when it or another node with an in-sync replica serves the volume"
	}
	full := ""
	for _, m := range v.Replicas(id) {
		d := query.Disk(v, m.GetDiskId())
		switch why := in.whyUnusable(d); {
		case m.GetState() != metapb.Replica_IN:
		case why != "":
			return "it waits for a replica: " + why
		case d.GetState() == metapb.Disk_FULL:
			full = "disk " + metadata.DiskName(d) + " is full; free space there"
		}
	}
	if reports := in.reportsOn(v.Volume(id)); len(reports) > 0 {
		c := in.named(reports[0])
		return "it reports: " + strings.TrimSuffix(c.GetProblem()+" "+c.GetRemedy(), ".")
	}
	switch {
	case full != "":
		return full
	case v.Node(node) == nil:
		return "that node was removed, and no other has taken over yet; try again"
	}
	return "that node is up and reports no problem; try again, or look at its log"
}

// whyUnusable says why a disk cannot be used now; empty: it can.
func (in *Input) whyUnusable(d *metapb.Disk) string {
	switch name := "disk " + metadata.DiskName(d); {
	case d.GetNode() == "":
		return "no server has " + name
	case !in.Nodes.Up(d.GetNode()):
		return fmt.Sprintf("node %q, which has %s, is down", d.GetNode(), name)
	case in.Nodes.Latest(d).GetImpairment() == metapb.Disk_HUNG:
		return name + " is hung"
	case in.Nodes.Failed(in.View, d.GetId()):
		return name + " has failed"
	}
	return ""
}
