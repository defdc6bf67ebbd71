package metadata

import (
	"fmt"
	"iter"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// markDisks starts or cancels a drain, or marks disks as lost.
func (d *draft) markDisks(c *metapb.MarkDisks) error {
	if len(c.Disks) > maxDisks {
		return fmt.Errorf("%w: %d disks in one command; at most %d are allowed", block.ErrTooLarge, len(c.Disks), maxDisks)
	}
	for _, text := range c.Disks {
		id, old, err := d.findDisk(text)
		if err != nil {
			return err
		}
		next := proto.CloneOf(old.Disk)
		var kind, what string
		switch c.Mark {
		case metapb.MarkDisks_DRAINED:
			next.Drained = true
			kind, what = DiskDrained, "started draining: do not remove it until its data has moved to other disks"
		case metapb.MarkDisks_KEPT:
			d.endDrain(next)
			kind, what = DiskKept, "is back in service: its drain was cancelled"
		case metapb.MarkDisks_LOST:
			next.Lost = true
			kind, what = DiskLost, "was unavailable for longer than --rebuild-after: its replicas will be rebuilt on other disks"
			if d.Node(next.Node).GetDeparture().GetStage() == metapb.Departure_GONE {
				what = "has left the cluster with its node: its replicas will be rebuilt on other disks"
			}
		default:
			return fmt.Errorf("%w: disk %s cannot be marked as %s", block.ErrInvalid, id, c.Mark)
		}
		if proto.Equal(old.Disk, next) {
			continue
		}
		d.setDisk(id, next)
		where := fmt.Sprintf("disk %s at %q", next.Id, next.Path)
		if next.Node != "" {
			where += fmt.Sprintf(" of node %q", next.Node)
		}
		d.emit(&metapb.Event{Type: kind, Node: next.Node, DiskId: next.Id}, "%s %s", where, what)
	}
	return nil
}

// KeepUnreported copies Drained, Lost, AssignedType and Corruption, which reports do not carry, from the
// stored disk to the reported one. It clears Lost unless the disk is reported as failed.
func KeepUnreported(old, reported *metapb.Disk) {
	reported.Drained, reported.Lost, reported.ExtentGroups = old.GetDrained(), old.GetLost() && reported.State == metapb.Disk_FAILED, 0
	reported.AssignedType, reported.Corruption, reported.Errors = old.GetAssignedType(), old.GetCorruption(), nil
}

// batchLevel is the feature level from which one command can move several extent groups.
const batchLevel = 13

// moveExtentGroups gives one or more extent groups the same new placement.
func (d *draft) moveExtentGroups(v *volume, c *metapb.MoveExtentGroup) error {
	if n := 1 + len(c.FurtherGroups); n > maxExtentGroups {
		return fmt.Errorf("%w: %d extent groups of volume %q in one command; at most %d are allowed", block.ErrTooLarge, n, v.Name, maxExtentGroups)
	}
	for _, index := range append([]uint32{c.GetExtentGroup().GetIndex()}, c.FurtherGroups...) {
		if err := d.moveExtentGroup(v, block.GroupIndex(index), c); err != nil {
			return err
		}
	}
	return nil
}

// moveExtentGroup replaces one disk of an extent group, or adds one. The new disk is admitted in the current
// generation, so redundancy never drops, whether or not the volume's move ordered this.
func (d *draft) moveExtentGroup(v *volume, index block.GroupIndex, c *metapb.MoveExtentGroup) error {
	was, allocated := v.extentGroups.Get(index)
	if !allocated {
		return fmt.Errorf("%w: extent group %d of volume %q is not allocated, so it cannot move", block.ErrPrecondition, index, v.Name)
	}
	next, err := d.numbers(v, c.ExtentGroup)
	if err != nil || next == was {
		return err
	}
	place := was.difference(next)
	if place < 0 || next[place] == 0 {
		return fmt.Errorf("%w: extent group %d of volume %q cannot move from %v to %v: only one disk may be replaced or added at a time",
			block.ErrInvalid, index, v.Name, d.extentGroup(index, was).Disks, c.ExtentGroup.Disks)
	}
	if err := d.mayTake(v, was, next, place, c.Replicas); err != nil {
		return fmt.Errorf("extent group %d of volume %q: %w", index, v.Name, err)
	}
	v.extentGroups = v.extentGroups.Set(index, next)
	v.raiseStamp(c.ExtentGroup.Disks[place], c.Stamp)
	if from := was[place]; from == 0 {
		v.recountReplicas()
	} else {
		left := v.record(d.numbered[from-1].String())
		v.recordLeftover(left)
		if !v.hasDataOn(from) {
			d.emit(&metapb.Event{Type: CopyMoved, VolumeId: v.Id, VolumeName: v.Name, Node: d.diskOf(left).GetNode(), DiskId: left.DiskId},
				"all data of volume %q has moved from disk %s of node %q to other disks", v.Name, left.DiskId, d.diskOf(left).GetNode())
		}
	}
	d.pruneMove(v, uint32(index))
	return nil
}

// recordLeftover records that a replica's disk has data of extent groups that left it, until the
// primary confirms its deletion.
func (v *volume) recordLeftover(m *metapb.Replica) {
	m = proto.CloneOf(m)
	m.MovedGeneration = v.grant.Generation
	v.setReplica(m)
}

// numbers translates the disks of an extent group.
func (d *draft) numbers(v *volume, group *metapb.ExtentGroup) (r replicas, err error) {
	if err := d.checkWidth(v, group); err != nil {
		return r, err
	}
	for i, text := range group.Disks {
		id, err := parseDisk(text)
		if err != nil {
			return r, err
		}
		disk, ok := d.disks.Get(id)
		if !ok {
			return r, fmt.Errorf("%w: extent group %d of volume %q is on disk %s, which is not registered", block.ErrNotFound, group.Index, v.Name, id)
		}
		r[i] = disk.number
	}
	return r, nil
}

// difference returns the only position at which two extent groups differ, or -1.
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

// has reports whether an extent group is on a disk.
func (r replicas) has(disk diskNumber) bool { return disk != 0 && slices.Contains(r[:], disk) }

// without returns the other disks of an extent group, in their order.
func (r replicas) without(disk diskNumber) (rest replicas) {
	copy(rest[:], slices.DeleteFunc(r[:], func(n diskNumber) bool { return n == disk }))
	return rest
}

// mayTake refuses the target of a move unless its node has no other replica of the extent group and
// it is admitted in the current generation. A disk without groups of the volume cannot have missed
// writes, so it is admitted as sealed. The group's other disks may be orphaned.
func (d *draft) mayTake(v *volume, was, next replicas, place int, sealed []*metapb.Replica) error {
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
	m := v.record(id.String())
	i := slices.IndexFunc(sealed, func(s *metapb.Replica) bool { return s.GetDiskId() == id.String() })
	if i >= 0 && !v.hasDataOn(next[place]) {
		m = record(sealed[i], m.GetMovedGeneration())
		if err := checkAdmission(v, m); err != nil {
			return err
		}
		v.setReplica(m)
	}
	if m == nil || !admittedNow(v, m) {
		return fmt.Errorf("%w: disk %s is not admitted in generation %d", block.ErrPrecondition, id, v.grant.Generation)
	}
	return nil
}

// record copies a replica record from a command, resetting the fields that a primary may not set.
func record(m *metapb.Replica, moved uint64) *metapb.Replica {
	m = proto.CloneOf(m)
	m.MovedGeneration, m.Leaving, m.Leftover, m.Full, m.RolledBack = moved, false, false, false, false
	return m
}

// hasDataOn reports whether a disk holds any extent group of a volume. A replica record without
// groups does not count as a replica.
func (v *volume) hasDataOn(on diskNumber) bool { return v.extentGroups.perDisk[on] > 0 }

// behind reports whether a record is that of an out-of-sync replica.
func (v *View) behind(vol *volume, m *metapb.Replica) bool {
	return isOut(m) && !vol.pending() && !vol.closed() && vol.hasDataOn(v.number(m.DiskId))
}

func (v *View) diskOf(m *metapb.Replica) *metapb.Disk { return v.registered(m.DiskId).Disk }

// flaggedReplicas returns a volume's replica records with the derived flags Leaving, Leftover and Full.
func (v *View) flaggedReplicas(vol *volume) []*metapb.Replica {
	replicas := slices.Clone(vol.records)
	if vol.pending() || vol.closed() { // no primary could act on the flags
		return replicas
	}
	for i, m := range replicas {
		d := v.diskOf(m)
		leaving := placement.Leaves(d) && vol.hasDataOn(v.number(m.DiskId))
		leftover := m.MovedGeneration > 0 && (inService(d) || !vol.openedSince(m.MovedGeneration))
		full := filled(d)
		if leaving || leftover || full {
			replicas[i] = proto.CloneOf(m)
			replicas[i].Leaving, replicas[i].Leftover, replicas[i].Full = leaving, leftover, full
		}
	}
	return replicas
}

// openedSince reports whether a primary has taken a volume over in a generation or a later one.
// Until then, the layout records list a disk that lost its extent groups when that generation began.
func (v *volume) openedSince(g uint64) bool {
	return v.grant.GetOpened() || slices.ContainsFunc(v.records, func(m *metapb.Replica) bool { return m.AdmittedGeneration >= g })
}

// filled reports whether a working disk is above its high-water mark.
func filled(d *metapb.Disk) bool { return inService(d) && placement.AboveHighWater(d) }

// Replicas returns a volume's replicas: the records whose disks hold extent groups, sorted by disk
// id, with the derived flags set.
func (v *View) Replicas(id block.VolumeID) []*metapb.Replica {
	vol, ok := v.volumes.Get(id)
	if !ok {
		return nil
	}
	return slices.DeleteFunc(v.flaggedReplicas(vol), func(m *metapb.Replica) bool { return !vol.hasDataOn(v.number(m.DiskId)) })
}

// Unsettled yields the volumes whose primaries have background work: a move, a scrub, a fill, extent groups
// on a leaving disk, write-through to confirm, leftover data or an out-of-sync replica on an
// available disk, or a replica that was never created. It scans all volumes if a disk is leaving.
func (v *View) Unsettled() iter.Seq[block.VolumeID] {
	return func(yield func(block.VolumeID) bool) {
		candidates, leaving := v.busy, map[string]bool{}
		for d := range values(v.disks) {
			if placement.Leaves(d.Disk) {
				candidates, leaving[d.Id] = v.volumes, true
			}
		}
		for id, vol := range entries(candidates) {
			if !vol.busy() && !slices.ContainsFunc(vol.records, func(m *metapb.Replica) bool { return leaving[m.DiskId] }) {
				continue
			}
			unopened := vol.grant != nil && !vol.grant.Opened
			wanting := func(m *metapb.Replica) bool {
				return m.Leaving || m.Leftover || v.behind(vol, m) && (unopened || inService(v.diskOf(m)))
			}
			works := v.activeMove(vol) != nil || vol.Integrity.GetRunning() != nil || vol.awaitsWriteThrough() || vol.Filling() || slices.ContainsFunc(v.flaggedReplicas(vol), wanting)
			if works && !vol.closed() && !yield(id) {
				return
			}
		}
	}
}

// Granted returns the volumes that have the node as primary and a replica record for the disk. It
// scans all volumes.
func (v *View) Granted(node, disk string) (ids []block.VolumeID) {
	for id, vol := range entries(v.volumes) {
		if vol.grant.GetNode() == node && !vol.pending() && vol.record(disk) != nil {
			ids = append(ids, id)
		}
	}
	return ids
}

// Content summarises the data on a disk.
type Content struct {
	ExtentGroups int64
	Volumes      []block.VolumeID // that own these extent groups, sorted
}

// Contents returns the content of each disk for which keep is true, by disk id. It scans all
// volumes if there is such a disk.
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
		for n, groups := range vol.extentGroups.perDisk {
			if disk := chosen[n]; disk != "" && !vol.pending() {
				all[disk] = Content{all[disk].ExtentGroups + int64(groups), append(all[disk].Volumes, id)}
			}
		}
	}
	return all
}
