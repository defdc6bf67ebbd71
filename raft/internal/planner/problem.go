package planner

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// maxExplained bounds the problems whose obstacle is looked for, which takes a pass over all disks.
const maxExplained = 1024

const noSource = "part of it has no reachable in-sync replica to copy from"

// report records the problems of a job's volumes. A rebuild or drain that proceeds is none.
func (r *round) report(j *job, proceeds bool) {
	if proceeds && j.reason != metapb.Move_POLICY {
		return
	}
	awaits := !proceeds && j.family.retained && r.awaits(j)
	for v, parts := range byVolume(j.parts) {
		if j.reason == metapb.Move_DRAIN && !j.from.Drained && v.kept().Replicas > 1 {
			continue // a node that leaves without a spare is rebuilt afterwards
		}
		p := Problem{Volume: v.id, Disk: j.from.id(), Reason: j.reason, Blocked: !proceeds, Awaits: awaits, Cause: j.cause(parts[0])}
		switch {
		case !proceeds && parts[0].redundancy() == 0 && v.Deletion != nil:
			p.Remedy = fmt.Sprintf("Volume %s cannot move: %s: bring a replica back.", v.Name, noSource)
			p.Purge = remedy.Purge(v.Id)
		case awaits && parts[0].redundancy() > 0: // which may last until the retention ends
			p.Remedy = fmt.Sprintf("Volume %s cannot move: %s%s.", v.Name, r.obstacle(j, parts[0]), j.describeWait())
			p.Purge = remedy.Purge(v.deletedID())
		case !proceeds:
			p.Remedy = fmt.Sprintf("Volume %s cannot move: %s.", v.Name, r.obstacle(j, parts[0])) + r.typeAdvice(j, parts[0])
		case r.paused(j):
			p.Remedy = remedy.MovesPaused
		default:
			p.Remedy = "The data moves automatically; see `gabion rebalance`."
		}
		r.problems = append(r.problems, p)
	}
}

func (j *job) cause(p part) string {
	var what string
	switch policy := p.Wanted(); {
	case j.goal == addReplica:
		what = fmt.Sprintf("is degraded: it has data with %d of %d replicas", len(p.disks), policy.Replicas)
	case j.goal == dropReplica:
		what = fmt.Sprintf("has data with %d replicas, but its policy asks for %d", len(p.disks), policy.Replicas)
	case j.goal == spreadRacks:
		what = fmt.Sprintf("has more than one replica in rack %q, but its policy spreads them over racks", j.from.rack)
	case j.goal == reachHome:
		what = fmt.Sprintf("has data with no replica in its rack %q", p.home)
	case j.from.Lost:
		what = "has a replica on lost disk " + j.from.Id
	case j.reason == metapb.Move_REBUILD && !j.from.aboveHighWater():
		what = "has a replica that does not catch up on disk " + j.from.Id
	case j.reason == metapb.Move_REBUILD:
		what = "has an out-of-sync replica on full disk " + j.from.Id
	case j.reason == metapb.Move_DRAIN && !j.from.Drained:
		what = fmt.Sprintf("has its only replica on node %s, which is about to stop", j.from.Node)
	case j.reason == metapb.Move_DRAIN:
		what = "has a replica on draining disk " + j.from.Id
	case j.from == p.doubled():
		what = "has two replicas on node " + j.from.Node
	case !placement.OfType(j.from.Disk, policy):
		what = fmt.Sprintf("has a replica on disk %s, which is not of type %q", j.from.Id, policy.DiskType)
	default:
		what = fmt.Sprintf("has a replica on disk %s, outside its rack %q", j.from.Id, p.home)
	}
	return "Volume " + p.Name + " " + what + "."
}

// hindrance is why a suitable disk is no target. Those closest to being one come first.
type hindrance int

const (
	targetStalled hindrance = iota
	targetOutOfSync
	targetFull
	targetCordoned
	targetStopping
	targetImpaired
	targetDown
	targetFileTooLarge
	tooManyDisks
	noTarget
)

func (r *round) hindrance(j *job, p part, d *disk) hindrance {
	switch {
	case d.Node == "", d.Drained, d.State == metapb.Disk_FAILED, d != j.from && !j.suits(p, d), d == j.from && !d.Lost:
		return noTarget
	case !r.withinFile(p.volume, p.groups[0], d):
		return targetFileTooLarge
	case d.Impaired() && d != j.from:
		return targetImpaired
	case !d.reachable, d.Lost:
		return targetDown
	case d.cordoned:
		return targetCordoned
	case p.displacedFrom(d):
		return targetStopping
	case slices.Contains(p.stalls, d):
		return targetStalled
	case p.accepts(d):
		return targetFull
	case p.replica(d) == nil:
		return tooManyDisks
	}
	return targetOutOfSync
}

// obstacle explains why a part of a job is blocked, with the remedy.
func (r *round) obstacle(j *job, p part) string {
	switch {
	case p.redundancy() == 0:
		return noSource + ": " + remedy.NoReplica(p.Id)
	case j.goal == dropReplica:
		return "a replica is dropped only while the others are reachable and in sync: start their nodes"
	case j.staysInRack(p):
		return fmt.Sprintf("no disk in rack %q can take it, and it stays in that rack while the disk of another replica is missing: "+
			"bring that disk back or drain it, or add a disk in the rack", j.from.rack)
	case len(r.problems) >= maxExplained:
		return "no eligible disk has room for it: start the nodes that are down, or add disks"
	}
	nearest, nodes := r.nearestMiss(j, p)
	wanted, giveUp := j.describeTarget(p), ""
	if j.needsOwnRack(p) {
		giveUp = r.giveUpAdvice(j, p)
	}
	switch nearest {
	case targetStalled:
		return fmt.Sprintf("copying to node %s made no progress and will be retried: check that node's log and network", nodes)
	case targetOutOfSync:
		return fmt.Sprintf("its replica on node %s must resync before it takes more data", nodes)
	case targetFull:
		if slices.ContainsFunc(r.disks, func(d *disk) bool { return r.hindrance(j, p, d) == targetFileTooLarge }) {
			wanted += fmt.Sprintf(" that can hold a file of %s (XFS can)", block.FormatSize(p.WantedSize))
		}
		return fmt.Sprintf("no %s has enough free space: add disks to node %s, or delete data", wanted, nodes)
	case targetCordoned:
		return fmt.Sprintf("no %s takes new data: undo the cordon of node %s, or add a node", wanted, nodes)
	case targetStopping:
		return fmt.Sprintf("every %s is about to stop: keep node %s in service, or add a node", wanted, nodes)
	case targetImpaired:
		return fmt.Sprintf("no %s is healthy: resolve the problem of node %s, or add a node", wanted, nodes)
	case targetDown:
		return fmt.Sprintf("no %s can be reached: start node %s, or add one%s", wanted, nodes, giveUp)
	case targetFileTooLarge:
		return fmt.Sprintf("no %s can hold a file of %s: add a disk with XFS", wanted, block.FormatSize(p.WantedSize))
	case tooManyDisks:
		return fmt.Sprintf("it has used the maximum of %d disks: free space on those, or copy it to a new volume", query.MaxDisksPerVolume)
	}
	return fmt.Sprintf("there is no %s: add a node or a disk%s", wanted, giveUp)
}

// typeAdvice returns sentences, with a leading space, if only the type in a volume's policy keeps a
// part from a disk. An empty disk without an assigned type may be a successor that lacks its label.
func (r *round) typeAdvice(j *job, p part) (advice string) {
	wanted := p.Wanted().DiskType
	if wanted == "" || j.family.retained || j.goal != addReplica && j.goal != replaceDisk || !p.ready(j.need) || len(r.problems) >= maxExplained {
		return ""
	}
	untyped := *p.volume
	untyped.Volume = proto.CloneOf(p.Volume)
	untyped.Wanted().DiskType = ""
	j = r.withParts(j, []part{p})
	unlike := func(d *disk) float64 { return math.Abs(float64(d.Capacity - cmp.Or(j.from, p.disks[0]).Capacity)) }
	var blank *disk
	for _, d := range r.disks {
		if d.diskType == wanted || !j.admits(part{&untyped, p.disks, p.groups}, d) || j.size(d) > d.room(j.limit()) {
			continue
		}
		advice = fmt.Sprintf(" Disks of another type have room: `gabion volume set %s --type any` allows them.", p.Id)
		if d.AssignedType == "" && len(d.families) == 0 && (blank == nil || unlike(d) < unlike(blank)) {
			blank = d
		}
	}
	if blank != nil {
		advice = fmt.Sprintf(" If the empty disk %s is of type %q, run `gabion disk set %[1]s --type %[2]s`.", blank.Id, wanted) + advice
	}
	return advice
}

// giveUpAdvice continues a sentence with the drain that stops a part from waiting for a rack. It is
// empty unless a spare node could then take the replica, because the drain would be refused.
func (r *round) giveUpAdvice(j *job, p part) string {
	var awaited *disk
	spare := false
	for _, d := range r.disks {
		switch {
		case d.Node == "" || d.Drained || !placement.OfType(d.Disk, p.Wanted()):
		case d.reachable && !d.Lost:
			spare = spare || !slices.ContainsFunc(p.disks, func(o *disk) bool { return o.Node == d.Node })
		case awaited == nil && !p.inRack(d.rack, j.from):
			awaited = d
		}
	}
	switch {
	case !spare || awaited == nil:
		return ""
	case awaited.State == metapb.Disk_FAILED:
		return fmt.Sprintf("; to rebuild in the other racks instead, run `gabion disk drain %s`", awaited.Id)
	}
	return "; " + remedy.GiveUpNode(awaited.Node)
}

// nearestMiss returns the least hindrance of any disk, and names some of the nodes that have it.
func (r *round) nearestMiss(j *job, p part) (hindrance, string) {
	const named = 3
	nearest := noTarget
	var nodes []string
	for _, d := range r.disks {
		h := r.hindrance(j, p, d)
		if h < nearest {
			nearest, nodes = h, nil
		}
		if h == nearest && len(nodes) <= named && !slices.Contains(nodes, d.Node) {
			nodes = append(nodes, d.Node)
		}
	}
	slices.Sort(nodes)
	return nearest, strings.Join(text.Abridge(nodes, named, "others"), " or ")
}

func (j *job) describeTarget(p part) string {
	what := "disk"
	if diskType := p.Wanted().DiskType; diskType != "" {
		what = fmt.Sprintf("disk of type %q", diskType)
	}
	switch {
	case p.restricted(), j.goal == reachHome:
		return fmt.Sprintf("%s on a node without another replica in rack %q", what, p.home)
	case j.needsOwnRack(p):
		return what + " in a rack without another replica"
	}
	return what + " on a node without another replica"
}
