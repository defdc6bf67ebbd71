package service

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

// Drain implements the API.
func (s *Service) Drain(ctx context.Context, in *metapb.DrainRequest) (*metapb.DrainResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	disks, err := toDrain(v, in)
	if err != nil {
		return nil, err
	}
	c := &metapb.MarkDisks{Disks: disks, Mark: metapb.MarkDisks_KEPT}
	if !in.GetUndo() {
		if err := mayDrain(v, disks); err != nil {
			return nil, err
		}
		c.Mark = metapb.MarkDisks_DRAINED
	}
	if len(disks) > 0 {
		if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: c}}); err != nil {
			return nil, err
		}
	}
	if err := s.drainDiskless(ctx, v, in); err != nil {
		return nil, err
	}
	s.movement.wake()
	v = s.machine.View()
	marked := slices.DeleteFunc(s.nodes.disks(v), func(d *metapb.Disk) bool { return !slices.Contains(disks, d.GetId()) })
	return &metapb.DrainResponse{Disks: s.shownDisks(v, marked)}, nil
}

// toDrain are the ids of the disks that a request names.
func toDrain(v *metadata.View, in *metapb.DrainRequest) (ids []string, err error) {
	node, disk := in.GetNode(), in.GetDisk()
	switch {
	case (node == "") == (disk == ""):
		return nil, fmt.Errorf("%w: specify either a node or a disk", block.ErrInvalid)
	case disk != "" && diskOf(v, disk) == nil:
		return nil, fmt.Errorf("%w: there is no disk %.80q: see `gabion disk list`", block.ErrNotFound, disk)
	case disk != "":
		return []string{diskOf(v, disk).GetId()}, nil
	case v.Node(node) == nil:
		return nil, fmt.Errorf("%w: there is no node %.80q: see `gabion node list`", block.ErrNotFound, node)
	}
	for _, d := range v.Disks() {
		if d.GetNode() == node {
			ids = append(ids, d.GetId())
		}
	}
	return ids, nil
}

// mayDrain refuses a drain that could never finish: a volume on these disks has more replicas than
// nodes with disks of its type would remain, or needs a larger file than those can hold. It ignores
// free space and node liveness, which can change.
func mayDrain(v *metadata.View, disks []string) error {
	leaves := func(d *metapb.Disk) bool { return slices.Contains(disks, d.GetId()) }
	nodes, remaining := v.Nodes(), slices.DeleteFunc(v.Disks(), leaves)
	for disk, content := range v.Contents(func(d *metapb.Disk) bool { return leaves(d) && !d.GetDrained() }) {
		for _, id := range content.Volumes {
			vol, rack, where := v.Volume(id), "", ""
			if vol.Wanted().GetAccess() == metapb.Policy_SAME_RACK {
				rack = v.RackOf(id)
				where = fmt.Sprintf(" in rack %q", rack)
			}
			left := placement.Cell{Nodes: nodes, Disks: remaining}
			if diskType := vol.Wanted().GetDiskType(); diskType != "" {
				left.Disks = slices.DeleteFunc(slices.Clone(remaining), func(d *metapb.Disk) bool { return !placement.OfType(d, vol.Wanted()) })
				where = fmt.Sprintf(" of type %q%s", diskType, where)
			}
			if n := left.Equipped(rack); n < int(vol.Wanted().GetReplicas()) {
				return fmt.Errorf("%w: volume %q needs %s with a usable disk%s (one per replica), but this drain would leave %d: add a node with a disk%s first",
					block.ErrPrecondition, vol.GetName(), count(int(vol.Wanted().GetReplicas()), "node"), where, n, where)
			}
			size := fileSizeFor(v, lastRunOn(v, id, disk).GetIndex(), vol.GetWantedSize())
			if left.CheckFileSize(vol.Wanted(), rack, size) != nil {
				return fmt.Errorf("%w: volume %q needs a file of %s, and too few of the remaining disks%s have a file system that can hold one: add a disk with XFS first",
					block.ErrPrecondition, vol.GetName(), block.FormatSize(size), where)
			}
		}
	}
	return nil
}

// leavingConditions reports the progress of draining and lost disks, and any obstacles.
func (s *Service) leavingConditions(d *diagnosis, disks []*metapb.Disk) (list []*metapb.Condition) {
	contents, more := d.view.Contents(placement.Leaves), 0
	for _, disk := range disks {
		left := contents[disk.GetId()]
		if !placement.Leaves(disk) || left.Runs == 0 && !disk.GetDrained() && !d.up[disk.GetNode()] { // the node's condition covers it
			continue
		}
		obstacle := s.leavingObstacle(d.view, d.plan, disk, left)
		c := leavingCondition(disk, left, obstacle)
		if d.leavingDisk(disk, c, left.Runs == 0, obstacle); len(list) < leavingNamed {
			list = append(list, c)
		} else {
			more++
		}
	}
	if more > 0 {
		list = append(list, condition(metapb.Condition_WARNING, "cluster",
			fmt.Sprintf("This list omits %s.", count(more, "more draining or lost disk")), "See `gabion disk list`."))
	}
	return list
}

// leavingNamed bounds the leaving disks in a status; a long rack outage affects all of its disks.
const leavingNamed = 20

func leavingCondition(d *metapb.Disk, left metadata.Content, obstacle string) *metapb.Condition {
	object, what := "disk "+d.GetId(), "Disk "+d.GetId()+" "+whyLeaves(d, left.Runs == 0)
	if left.Runs == 0 {
		return condition(metapb.Condition_WARNING, object, what+" and holds no volume data: it can be removed.", removal(d))
	}
	remedy := "The data moves to other disks automatically."
	if d.GetDrained() {
		remedy += " Do not remove the disk yet."
	}
	return condition(metapb.Condition_WARNING, object,
		fmt.Sprintf("%s and still holds %s of %s.", what, count(int(left.Runs), "extent group"), count(len(left.Volumes), "volume")), cmp.Or(obstacle, remedy))
}

// leavingObstacle is why some data cannot leave a disk now, empty if all can.
func (s *Service) leavingObstacle(v *metadata.View, p *plan, d *metapb.Disk, left metadata.Content) string {
	for i, id := range left.Volumes {
		if i >= hindrancesSought && p.obstacle(v, id, d.GetId()) == "" {
			continue
		}
		if in := s.hindrance(v, p, id, d.GetId()); in != "" {
			return in
		}
	}
	return ""
}

// hindrancesSought is how many of a disk's volumes are checked for obstacles that the plan does not
// list. They are usually the same for all.
const hindrancesSought = 3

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
	remedy := fmt.Sprintf("Run `gabion disk remove %s`. If the node's other disks are not needed either, run `gabion node drain %s --wait`, "+
		"stop the server and run `gabion node remove %[2]s`.", d.GetId(), d.GetNode())
	if d.GetDrained() {
		remedy += fmt.Sprintf(" To use it again: `gabion disk drain %s --undo`.", d.GetId())
	}
	return remedy
}

// hindrance is why a volume cannot be moved off a disk now, empty if it can. Without the planner
// it tries the first run, which needs the most space, and the last, which needs the largest file.
func (s *Service) hindrance(v *metadata.View, p *plan, id block.VolumeID, disk string) string {
	name := v.Volume(id).GetName()
	if s.blocked(v, id) {
		return fmt.Sprintf("Volume %s cannot move: part of it has no reachable in-sync replica to copy from. "+
			"Bring one back; if none will return, see `gabion volume declare-lost %s`, or delete the volume.", name, id)
	}
	if plansMoves(v) {
		return p.obstacle(v, id, disk)
	}
	for run := range v.Runs(id) {
		if !slices.Contains(run.GetDisks(), disk) {
			continue
		}
		for _, r := range []*metapb.Run{run, lastRunOn(v, id, disk)} {
			if _, err := replaceDisk(s.nodes.cell(v), v, id, r); err != nil {
				return fmt.Sprintf("Volume %s cannot move: %s.", name, strings.TrimPrefix(err.Error(), block.ErrNoSpace.Error()+": "))
			}
		}
		break
	}
	return ""
}

// moving reports a volume's draining and lost disks, and any obstacles.
func (s *Service) moving(v *metadata.View, p *plan, vol *metapb.Volume, id block.VolumeID) (list []*metapb.Condition) {
	for _, m := range v.Copies(id) {
		if !m.GetLeaving() {
			continue
		}
		d := diskOf(v, m.GetDiskId())
		remedy := s.hindrance(v, p, id, d.GetId())
		if remedy == "" {
			remedy = "The data moves automatically."
		}
		list = append(list, condition(metapb.Condition_WARNING, "volume "+vol.GetName(),
			fmt.Sprintf("Disk %s %s: the volume's data on it must move to other disks.", d.GetId(), whyLeaves(d, false)), remedy))
	}
	return list
}
