package diagnosis

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// spaceRemedy names the disk's own node, because the others may all have a replica already.
func spaceRemedy(d *metapb.Disk) string {
	return "To make room, add a disk of the same type (`gabion disk add " + text.ShellWord(d.LastNode()) + " PATH`), delete snapshots or volumes, trim volumes, " +
		"or enlarge the device. A trim frees nothing that a snapshot holds. Gabion grows only the file systems that it made."
}

// balance divides the space of a disk, which must have its latest report.
func (in *Input) balance(d *metapb.Disk) space.Balance {
	if in.Space == nil {
		return space.Balance{Capacity: d.GetCapacity(), Live: space.Used(d)}
	}
	return in.Space().Certain(d)
}

// nearlyFull reports whether a disk's live and reserved space exceed the high-water mark.
func (in *Input) nearlyFull(d *metapb.Disk) bool { return in.balance(d).Room(fill.HighWater) < 0 }

// describeRoom says how much of a disk is free, and what else is not live.
func describeRoom(b space.Balance) string {
	parts := b.Shown()
	room := fmt.Sprintf("%s of %s is free", block.FormatSize(parts.GetFree()+parts.GetReclaimable()), block.FormatSize(b.Capacity))
	if parts.GetReclaimable() > 0 {
		room += " or reclaimable"
	}
	if parts.GetReserved() > 0 {
		room += ", and " + block.FormatSize(parts.GetReserved()) + " is reserved"
	}
	return room
}

// awaited reports whether no server has brought a disk back since a quorum recovery. The metadata
// records such a disk as failed, and only its problem tells it from the others.
func awaited(d *metapb.Disk) bool {
	return d.GetNode() == "" && strings.Contains(d.GetProblem(), detail.AwaitedInEpoch)
}

// stateCondition returns the condition of a disk that has failed or lacks space, or nil.
func (in *Input) stateCondition(d *metapb.Disk) *metapb.Condition {
	object := "disk " + d.GetId()
	switch {
	case query.AwaitsSuccessor(in.View, d):
		return condition(metapb.Condition_WARNING, object, fmt.Sprintf("Disk %s is released, and awaits its replacement.%s", metadata.DiskName(d), drive(d)), in.swapRemedy(d))
	case d.GetRemoved():
	case awaited(d):
		return condition(metapb.Condition_ERROR, object,
			fmt.Sprintf("Disk %s has not rejoined since the quorum recovery: %s.", metadata.DiskName(d), d.GetProblem()),
			"Move the `raft` directory in its server's --data away, and start that server with --join and all its disks. If the disk is gone for good, see `gabion recovery status`.")
	case d.GetState() == metapb.Disk_FAILED:
		return condition(metapb.Condition_ERROR, object,
			fmt.Sprintf("Disk %s failed: %s.%s", metadata.DiskName(d), cmp.Or(NameDisks(in.View, d.GetProblem()), "no reason was given"), drive(d)),
			in.failureRemedy(d))
	case d.GetState() == metapb.Disk_FULL:
		return condition(metapb.Condition_ERROR, object,
			fmt.Sprintf("Disk %s is full.", metadata.DiskName(d)),
			spaceRemedy(d)+" Blocked writes then resume automatically.")
	case in.nearlyFull(d):
		return condition(metapb.Condition_WARNING, object,
			fmt.Sprintf("Disk %s is nearly full: %s.", metadata.DiskName(d), describeRoom(in.balance(d))),
			"`gabion rebalance` shows whether data is moving to other disks. "+spaceRemedy(d))
	}
	return nil
}

// addCulprit adds to the condition of a disk that lacks space what takes most of it, and a cure that
// deletes nothing. It leaves other conditions alone.
func (in *Input) addCulprit(x *metapb.Condition, d *metapb.Disk) *metapb.Condition {
	if x == nil || in.Space == nil || d.GetState() == metapb.Disk_FAILED {
		return x
	}
	c, what, snapshots := in.Space().Culprit(d), "Files outside its volumes take", ""
	if c.Volume != nil {
		what = "Volume " + volumeName(c.Volume) + " takes"
	}
	if c.Snapshots > 0 {
		snapshots = ", including " + block.FormatSize(c.Snapshots) + " for its snapshots"
	}
	if c.Bytes > 0 {
		x.Problem += fmt.Sprintf(" %s the most: %s of %s%s.", what, block.FormatSize(c.Bytes), block.FormatSize(d.GetCapacity()), snapshots)
	}
	if c.Volume != nil && placement.OfType(d, c.Volume.Wanted()) { // otherwise it is leaving already
		x.Remedy = strings.TrimSpace(in.otherTypeAdvice(c.Volume, placement.DiskType(d)) + " " + x.Remedy)
	}
	return x
}

// impairmentProblem is the problem that `gabion disk list` shows for an impaired disk.
func impairmentProblem(d *metapb.Disk) string {
	switch d.GetImpairment() {
	case metapb.Disk_HUNG:
		return "it completes no writes"
	case metapb.Disk_SLOW:
		return "a small write takes more than a second"
	case metapb.Disk_FAILING:
		return d.GetErrors().GetFailure()
	case metapb.Disk_UNREACHABLE:
		return "the replica port of node " + d.GetNode() + " is unreachable"
	case metapb.Disk_FLAPPING:
		return "node " + d.GetNode() + " is flapping"
	default:
		return ""
	}
}

// impairment returns the cause for a disk that is impaired, and nil for any other.
func (d *diagnoser) impairment(disk *metapb.Disk) *cause {
	switch disk.GetImpairment() {
	case metapb.Disk_HUNG:
		return d.ofDisk(diskHung, disk)
	case metapb.Disk_SLOW:
		return d.ofDisk(diskSlow, disk)
	case metapb.Disk_FAILING:
		return d.ofDisk(diskFailing, disk)
	case metapb.Disk_UNREACHABLE:
		return d.ofNode(portUnreachable, disk.GetNode())
	case metapb.Disk_FLAPPING:
		return d.ofNode(nodeFlapping, disk.GetNode())
	default:
		return nil
	}
}

// impairmentConditions lists the disks and nodes that make too little progress.
func (d *diagnoser) impairmentConditions(disks []*metapb.Disk) (list []*metapb.Condition) {
	for _, disk := range disks {
		if x := d.progressCondition(disk); x != nil && d.up[disk.GetNode()] {
			d.impairment(disk).explains(x)
			list = append(list, x)
		}
	}
	for _, n := range d.View.Nodes() {
		name, object := n.GetName(), "node "+n.GetName()
		add := func(kind causeKind, x *metapb.Condition) {
			d.ofNode(kind, name).explains(x)
			list = append(list, x)
		}
		if d.up[name] && d.Nodes.PortUnreachable(name) {
			add(portUnreachable, d.portCondition(n))
		}
		if to := d.Nodes.BrokenPaths(name); d.up[name] && to != nil {
			add(pathBroken, d.pathCondition(name, to))
		}
		if d.Nodes.Flapping(name) {
			add(nodeFlapping, condition(metapb.Condition_WARNING, object,
				fmt.Sprintf("The node is flapping: it stopped answering and returned at least %d times within %.0f minutes.", liveness.FlapCount, liveness.FlapWindow.Minutes()),
				"Check its log, load, memory and network. It gets primaries and new data again when it has stayed up for a minute at most."))
		}
	}
	return list
}

// progressCondition returns the condition of a disk that is hung, slow or failing, and nil for any other.
func (in *Input) progressCondition(d *metapb.Disk) *metapb.Condition {
	severity, problem, check := metapb.Condition_ERROR, "Disk %s is hung: %s.%s", "whether the file system is frozen"
	switch d.GetImpairment() {
	case metapb.Disk_HUNG:
	case metapb.Disk_SLOW:
		severity, problem = metapb.Condition_WARNING, "Disk %s is very slow: %s, although the disk is not busy.%s"
	case metapb.Disk_FAILING:
		problem, check = "Disk %s keeps failing, and gets no new replicas: %s.%s", "the file system's inodes and permissions"
	default:
		return nil
	}
	return condition(severity, "disk "+d.GetId(), fmt.Sprintf(problem, metadata.DiskName(d), NameDisks(in.View, impairmentProblem(d)), drive(d)),
		"Check the kernel log and the device, and "+check+". "+
			"The disk returns to service automatically when it recovers. If it is broken, "+in.replacement(d)+".")
}

// leftToMove returns what the draining and lost disks still hold, by id. Reclaimable data counts
// while it can be read on some disk, because it then moves or yields.
func (in *Input) leftToMove() map[string]metadata.Content {
	drains := func(d *metapb.Disk) bool { return d.GetDrained() && !in.Nodes.Unreachable(in.View, d) }
	left := in.View.Contents(drains)
	maps.Copy(left, query.Remaining(in.View, func(d *metapb.Disk) bool { return placement.Leaves(d) && left[d.GetId()].ExtentGroups == 0 }))
	return left
}

// ShownDisks adds derived fields to disks: the extent groups left to move, and the problem of a
// disk whose node is down or missing, or that is impaired.
func (in *Input) ShownDisks(list []*metapb.Disk) []*metapb.Disk {
	contents := in.leftToMove()
	for i, d := range list {
		node := d.GetNode()
		down := node != "" && d.GetProblem() == "" && !in.Nodes.ShownUp(in.View, node)
		if !down && !placement.Leaves(d) && !d.Impaired() && !in.Nodes.Missing(node) {
			continue
		}
		d = proto.CloneOf(d)
		if d.ExtentGroups = contents[d.GetId()].ExtentGroups; down {
			d.Problem, d.Impairment = "node "+node+" is down", metapb.Disk_IMPAIRMENT_UNSPECIFIED
		} else if d.Impaired() {
			d.Problem = impairmentProblem(d)
		} else if d.GetProblem() == "" && in.Nodes.Missing(node) {
			d.Problem, d.Impairment = "node "+node+" does not answer", metapb.Disk_UNREACHABLE
		}
		list[i] = d
	}
	return list
}

// addCapacity adds the space of the disks to a status. A file system counts once in the total, and
// once for each type that its disks have.
func addCapacity(out *metapb.GetStatusResponse, disks []*metapb.Disk) {
	types := map[string]*metapb.TypeCapacity{}
	for _, group := range space.ByFileSystem(disks) {
		size, used := group[0].GetCapacity(), group[0].GetCapacity()-group[0].GetAvailable()
		out.Capacity, out.Used = out.Capacity+size, out.Used+used
		disksOfType := map[string]int64{}
		for _, d := range group {
			disksOfType[placement.DiskType(d)]++
		}
		for name, n := range disksOfType {
			t := types[name]
			types[name] = &metapb.TypeCapacity{Type: name, Disks: t.GetDisks() + n, Capacity: t.GetCapacity() + size, Used: t.GetUsed() + used}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(types)) {
		out.DiskTypes = append(out.DiskTypes, types[name])
	}
}

// sharedFileSystems warns of each file system that has several disks of one node.
func sharedFileSystems(disks []*metapb.Disk) (list []*metapb.Condition) {
	for _, group := range space.ByFileSystem(disks) {
		if len(group) == 1 {
			continue
		}
		var paths []string
		for _, d := range group {
			paths = append(paths, d.GetPath())
		}
		slices.Sort(paths)
		last := slices.MaxFunc(group, func(a, b *metapb.Disk) int { return cmp.Compare(a.GetPath(), b.GetPath()) })
		list = append(list, condition(metapb.Condition_WARNING, "node "+group[0].GetNode(),
			fmt.Sprintf("%d disks share a file system, so they fill up and fail together, and their space counts once: %s.", len(group), strings.Join(paths, ", ")),
			fmt.Sprintf("A mount may be missing. Move %s to a file system of its own with `gabion disk replace %s PATH`.", last.GetPath(), last.GetId())))
	}
	return list
}

// drive returns a sentence, with a leading space, that tells which drive to pull. It may be empty.
func drive(d *metapb.Disk) string {
	switch at := d.GetLocation(); {
	case at.GetSerial() != "":
		return fmt.Sprintf(" Its device, %s, has the serial number %s.", at.GetDevice(), at.GetSerial())
	case at.GetDevice() != "" && !at.GetManaged():
		return fmt.Sprintf(" Its device is %s.", at.GetDevice())
	}
	return ""
}

// replacement says how to replace a disk, within a sentence.
func (in *Input) replacement(d *metapb.Disk) string {
	command := fmt.Sprintf("run `gabion disk replace %s`", query.DiskArgument(in.View, d))
	switch {
	case in.View.Node(d.LastNode()) == nil:
		return fmt.Sprintf("run `gabion disk remove %s`", d.GetId())
	case !d.GetLocation().GetManaged() && in.Nodes.Failed(in.View, d.GetId()):
		return "mount an empty file system in its place, and " + command
	}
	return command
}

func (in *Input) failureRemedy(d *metapb.Disk) string {
	succeeds := func(other *metapb.Disk) bool { return other.GetState() != metapb.Disk_FAILED && other.TookPlaceOf(d) }
	if d.GetNode() == "" && d.GetLost() && slices.ContainsFunc(in.View.Disks(), succeeds) {
		return "A new disk has taken its place, so it needs no repair."
	}
	repair := "Check the kernel log and the mount. The server reopens the disk automatically once it works."
	switch {
	case d.GetNode() == "" && in.View.Node(d.LastNode()) != nil:
		repair = "If the disk works, run " + addCommand(d) + "."
	case d.GetNode() == "":
		repair = "If the disk works, add it to a server."
	case d.GetLocation().GetManaged():
		repair = "Check the kernel log. Gabion mounts the disk again automatically once its device works."
	}
	return repair + " If it is broken, " + in.replacement(d) + "."
}

// swapRemedy is the remedy for a disk that awaits its successor.
func (in *Input) swapRemedy(d *metapb.Disk) string {
	return fmt.Sprintf("To finish, %s. To use the old disk again, run %s. If no disk will replace it, run `gabion disk remove %s`.",
		in.replacement(d), addCommand(d), query.DiskArgument(in.View, d))
}

func addCommand(d *metapb.Disk) string {
	return fmt.Sprintf("`gabion disk add %s %s`", text.ShellWord(d.LastNode()), text.ShellWord(d.Place()))
}

// stuckAdvice returns a sentence, with a leading space, for a leaving disk whose data cannot move.
func (in *Input) stuckAdvice(d *metapb.Disk) string {
	if d.GetLocation() == nil || in.View.Node(d.LastNode()) == nil {
		return ""
	}
	return " To swap the disk for a new one, " + in.replacement(d) + "."
}

// lateScrubConditions lists the disks whose scrubs will be overdue.
func (d *diagnoser) lateScrubConditions() []*metapb.Condition {
	var list namedList
	for _, disk := range d.View.Disks() {
		if late, ok := d.LateScrubs[disk.GetId()]; ok {
			c := d.lateScrubCondition(disk, late)
			d.ofDisk(scrubsBehind, disk).explains(c)
			list.add(func() *metapb.Condition { return c })
		}
	}
	return list.conditions("slowly scrubbed disk", "Raise --scrub-interval, or keep fewer snapshots.")
}

func (in *Input) lateScrubCondition(disk *metapb.Disk, late leader.LateScrubs) *metapb.Condition {
	const secondsPerDay = 24 * 60 * 60
	days := func(seconds float64) int64 { return int64(math.Ceil(seconds / secondsPerDay)) }
	takes := float64(late.Bytes) / float64(late.Speed)
	problem := fmt.Sprintf("Scrubs on disk %s will be overdue: %s are due, which takes up to %s at the measured %s/s.",
		metadata.DiskName(disk), block.FormatSize(late.Bytes), text.Count(days(takes), "day"), block.FormatSize(late.Speed))
	remedy := fmt.Sprintf("Raise --scrub-interval to %dd on all servers, add disks, or keep fewer snapshots.",
		days(in.ScrubInterval.Seconds()+takes))
	return condition(metapb.Condition_WARNING, "disk "+disk.GetId(), problem, remedy)
}
