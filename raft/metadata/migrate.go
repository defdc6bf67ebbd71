package metadata

import (
	"fmt"
	"iter"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

// markDisks has disks leave, or stay after all.
func (d *draft) markDisks(c *metapb.MarkDisks) error {
	if len(c.Disks) > maxDisks {
		return fmt.Errorf("%w: %d disks in one command; at most %d are allowed", block.ErrTooLarge, len(c.Disks), maxDisks)
	}
	for _, text := range c.Disks {
		id, err := parseDisk(text)
		if err != nil {
			return err
		}
		old, ok := d.disks.Get(id)
		if !ok {
			return fmt.Errorf("%w: disk %s is not registered", block.ErrNotFound, id)
		}
		next := proto.CloneOf(old.Disk)
		var kind, what string
		switch c.Mark {
		case metapb.MarkDisks_DRAINED:
			next.Drained = true
			kind, what = DiskDrained, "started draining: do not remove it until its data has moved to other disks"
		case metapb.MarkDisks_KEPT:
			next.Drained = false
			kind, what = DiskKept, "is back in service: its drain was cancelled"
		case metapb.MarkDisks_LOST:
			next.Lost = true
			kind, what = DiskLost, "was unavailable for longer than --rebuild-after: its replicas will be rebuilt on other disks"
		default:
			return fmt.Errorf("%w: disk %s cannot be marked as %s", block.ErrInvalid, id, c.Mark)
		}
		if proto.Equal(old.Disk, next) {
			continue
		}
		d.disks = d.disks.Set(id, disk{Disk: next, number: old.number})
		where := fmt.Sprintf("disk %s at %q", next.Id, next.Path)
		if next.Node != "" {
			where += fmt.Sprintf(" of node %q", next.Node)
		}
		d.emit(&metapb.Event{Type: kind, Node: next.Node, DiskId: next.Id}, "%s %s", where, d.wording(what))
	}
	return nil
}

// KeepMarks gives a disk, as its node reports it, the marks that it has and no
// report carries. One that is lost is that no more when it is there again.
func KeepMarks(old, reported *metapb.Disk) {
	reported.Drained, reported.Lost, reported.Runs = old.GetDrained(), old.GetLost() && reported.State == metapb.Disk_FAILED, 0
}

// moveRun puts a run on another disk in place of one that it was on. The new one
// takes part in what the present primary does, so the run has at least as many
// complete copies as before. What the old one has of it is left over, which its
// member says until the primary has seen it gone.
func (d *draft) moveRun(v *volume, c *metapb.MoveRun) error {
	index := block.RunIndex(c.GetRun().GetIndex())
	was, born := v.runs.Get(index)
	if !born {
		return fmt.Errorf("%w: extent group %d of volume %q is not allocated, so it cannot move", block.ErrPrecondition, index, v.Name)
	}
	next, err := d.numbers(v, c.Run)
	if err != nil || next == was {
		return err
	}
	place := was.difference(next)
	if place < 0 {
		return fmt.Errorf("%w: extent group %d of volume %q cannot move from %v to %v: only one disk may change at a time",
			block.ErrInvalid, index, v.Name, d.run(index, was).Disks, c.Run.Disks)
	}
	if err := d.mayTake(v, was, next, place, c.Members); err != nil {
		return fmt.Errorf("extent group %d of volume %q: %w", index, v.Name, err)
	}
	v.runs = v.runs.Set(index, next)
	left := proto.CloneOf(v.member(d.numbered[was[place]-1].String()))
	left.MovedGeneration = v.grant.Generation
	v.setMember(left)
	if !v.lies(was[place]) {
		d.emit(&metapb.Event{Type: CopyMoved, VolumeId: v.Id, VolumeName: v.Name, Node: d.diskOf(left).GetNode(), DiskId: left.DiskId},
			"all data of volume %q has moved from disk %s of node %q to other disks", v.Name, left.DiskId, d.diskOf(left).GetNode())
	}
	return nil
}

// numbers translates the disks of a run.
func (d *draft) numbers(v *volume, run *metapb.Run) (r replicas, err error) {
	if len(run.GetDisks()) != int(v.Policy.Replicas) {
		return r, fmt.Errorf("%w: extent group %d of volume %q would be on %d disks, but its policy requires %d",
			block.ErrInvalid, run.GetIndex(), v.Name, len(run.GetDisks()), v.Policy.Replicas)
	}
	for i, text := range run.Disks {
		id, err := parseDisk(text)
		if err != nil {
			return r, err
		}
		disk, ok := d.disks.Get(id)
		if !ok {
			return r, fmt.Errorf("%w: extent group %d of volume %q is on disk %s, which is not registered", block.ErrNotFound, run.Index, v.Name, id)
		}
		r[i] = disk.number
	}
	return r, nil
}

// difference is the one place in which two runs differ, or -1.
func (r replicas) difference(o replicas) int {
	place := -1
	for i := range r {
		if r[i] != o[i] {
			if place >= 0 {
				return -1
			}
			place = i
		}
	}
	return place
}

// mayTake refuses a disk in a place of a run unless it is on a node of its own
// and its member counts in the present generation. One that had no run of the
// volume becomes a member as it was sealed: it could not miss anything. Where the
// other copies are is not asked: they may be on disks that no node has any more.
func (d *draft) mayTake(v *volume, was, next replicas, place int, sealed []*metapb.Member) error {
	id := d.numbered[next[place]-1]
	node := d.Disk(id).Node
	if node == "" {
		return fmt.Errorf("%w: disk %s belongs to no node", block.ErrPrecondition, id)
	}
	for i, n := range was[:was.count()] {
		if i != place && d.Disk(d.numbered[n-1]).Node == node {
			return fmt.Errorf("%w: with disk %s it would have two replicas on node %q", block.ErrInvalid, id, node)
		}
	}
	m := v.member(id.String())
	i := slices.IndexFunc(sealed, func(s *metapb.Member) bool { return s.GetDiskId() == id.String() })
	if i >= 0 && !v.lies(next[place]) {
		m = record(sealed[i], m.GetMovedGeneration())
		if err := checkAdmission(v, m); err != nil {
			return err
		}
		v.setMember(m)
	}
	if m == nil || !admittedNow(v, m) {
		return fmt.Errorf("%w: disk %s is not admitted in generation %d", block.ErrPrecondition, id, v.grant.Generation)
	}
	return nil
}

// record is a member as a command gives it, without what is not a primary's to say.
func record(m *metapb.Member, moved uint64) *metapb.Member {
	m = proto.CloneOf(m)
	m.MovedGeneration, m.Leaving, m.Leftover = moved, false, false
	return m
}

// lies reports whether any run of a volume is on a disk. A member without runs is no copy of anything.
func (v *volume) lies(on diskNumber) bool {
	for _, r := range entries(v.runs) {
		if slices.Contains(r[:], on) {
			return true
		}
	}
	return false
}

// behind reports whether a member lacks newer writes of what is on its disk.
func (v *View) behind(vol *volume, m *metapb.Member) bool {
	return isOut(m) && !vol.pending() && vol.lies(v.number(m.DiskId))
}

func (v *View) diskOf(m *metapb.Member) *metapb.Disk {
	id, err := parseDisk(m.DiskId)
	if err != nil {
		return nil
	}
	return v.Disk(id)
}

// tell is the members of a volume, with what is told of them and not stored.
func (v *View) tell(vol *volume) []*metapb.Member {
	members := slices.Clone(vol.members)
	if vol.pending() { // nobody could see to it
		return members
	}
	for i, m := range members {
		d := v.diskOf(m)
		leaving := placement.Leaves(d) && vol.lies(v.number(m.DiskId))
		leftover := m.MovedGeneration > 0 && d.GetState() != metapb.Disk_FAILED && !d.GetLost()
		if leaving || leftover {
			members[i] = proto.CloneOf(m)
			members[i].Leaving, members[i].Leftover = leaving, leftover
		}
	}
	return members
}

// Copies are the members of a volume that have runs of it, by disk id, told which of them leave.
func (v *View) Copies(id block.VolumeID) []*metapb.Member {
	vol, ok := v.volumes.Get(id)
	if !ok {
		return nil
	}
	return slices.DeleteFunc(v.tell(vol), func(m *metapb.Member) bool { return !vol.lies(v.number(m.DiskId)) })
}

// Unsettled are the volumes that have runs to be moved off a disk, something left over on one
// that is there, or a copy that was never made: their primaries see to it. It looks at all volumes.
func (v *View) Unsettled() iter.Seq[block.VolumeID] {
	return func(yield func(block.VolumeID) bool) {
		for id, vol := range entries(v.volumes) {
			unopened := vol.grant != nil && !vol.grant.Opened && !vol.pending()
			wanting := func(m *metapb.Member) bool { return m.Leaving || m.Leftover || unopened && v.behind(vol, m) }
			if slices.ContainsFunc(v.tell(vol), wanting) && !yield(id) {
				return
			}
		}
	}
}

// Granted are the volumes that a node was granted and that have a disk as a member. It looks at all volumes.
func (v *View) Granted(node, disk string) (ids []block.VolumeID) {
	for id, vol := range entries(v.volumes) {
		if vol.grant.GetNode() == node && !vol.pending() && vol.member(disk) != nil {
			ids = append(ids, id)
		}
	}
	return ids
}

// Content is what lies on a disk.
type Content struct {
	Runs    int64
	Volumes []block.VolumeID // that these are of, in order
}

// Contents is what lies on the disks of which keep holds, by disk id. It looks at
// all runs of the volumes that have such a disk.
func (v *View) Contents(keep func(*metapb.Disk) bool) map[string]Content {
	chosen := map[diskNumber]string{}
	for d := range values(v.disks) {
		if keep(d.Disk) {
			chosen[d.number] = d.Id
		}
	}
	all := map[string]Content{}
	if len(chosen) == 0 {
		return all
	}
	for id, vol := range entries(v.volumes) {
		if vol.pending() || !slices.ContainsFunc(vol.members, func(m *metapb.Member) bool { return chosen[v.number(m.DiskId)] != "" }) {
			continue
		}
		for _, r := range entries(vol.runs) {
			for _, n := range r[:r.count()] {
				if disk := chosen[n]; disk != "" {
					c := all[disk]
					if c.Runs++; len(c.Volumes) == 0 || c.Volumes[len(c.Volumes)-1] != id {
						c.Volumes = append(c.Volumes, id)
					}
					all[disk] = c
				}
			}
		}
	}
	return all
}
