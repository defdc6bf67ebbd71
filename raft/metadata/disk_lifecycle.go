package metadata

import (
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// addDisk records a disk before its node reports it, so that it has its type before it can receive
// data. Until that report it belongs to no node.
func (d *draft) addDisk(c *metapb.AddDisk) error {
	id, err := parseDisk(c.DiskId)
	if err != nil {
		return err
	}
	old, _ := d.disks.Get(id)
	next := proto.CloneOf(cmp.Or(old.Disk, &metapb.Disk{Id: id.String(), State: metapb.Disk_FAILED}))
	switch next.Node {
	case "":
		next.Path, next.Removed, next.Swapping = c.Path, false, false
		d.endDrain(next)
		next.Problem = fmt.Sprintf("node %q has not opened it yet; if this lasts, repeat `gabion disk add`", c.Node)
	case c.Node:
	default:
		step := fmt.Sprintf("run `gabion disk remove %s` first", id)
		if d.dependents(old, inService(old.Disk)) != nil { // the removal would be refused
			step = fmt.Sprintf("add it to this server's --disk, and restart this server while node %q is down", old.Node)
		}
		return fmt.Errorf("%w: %q holds disk %s, or a copy of it: if the disk was moved, %s", block.ErrInUse, c.Path, id, step)
	}
	next.AssignedType = cmp.Or(c.Type, next.AssignedType)
	if err := checkDisk(next); err != nil || proto.Equal(old.Disk, next) {
		return err
	}
	d.setDisk(id, next)
	return nil
}

// removeDisk takes a disk away from its node. No later allocation or move can use it, because both
// refuse a disk without a node. It counts as lost, so its remaining replicas are rebuilt at once.
// For a disk that is already removed, it only sets or clears Swapping.
func (d *draft) removeDisk(c *metapb.RemoveDisk) error {
	id, err := parseDisk(c.DiskId)
	if err != nil {
		return err
	}
	old, known := d.disks.Get(id)
	if !known || old.Removed {
		if known && old.Swapping != c.Swap {
			next := proto.CloneOf(old.Disk)
			next.Swapping = c.Swap
			d.setDisk(id, next)
		}
		return nil
	}
	if err := d.mayRemoveInRecovery(old.Disk); err != nil {
		return err
	}
	mustBeEmpty := inService(old.Disk) && !c.Swap
	switch names, reclaimable := d.obstacles(d.dependents(old, mustBeEmpty)); {
	case names == nil:
	case mustBeEmpty:
		return reclaimable.mark(fmt.Errorf("%w: disk %s holds data of %s: to swap it for a new one, run `gabion disk replace %[2]s`; "+
			"if other disks can take its data, run `gabion disk drain %[2]s --wait` first", block.ErrInUse, id, volumeList(names)))
	case reclaimable != nil:
		return reclaimable.mark(fmt.Errorf("%w: disk %s holds data of %s that no working disk has in sync: bring a replica back", block.ErrInUse, id, volumeList(names)))
	default:
		return fmt.Errorf("%w: disk %s holds data of %s that no working disk has in sync: %s",
			block.ErrInUse, id, volumeList(names), remedy.NoReplica(d.VolumeByName(slices.Min(names)).GetId()))
	}
	next := proto.CloneOf(old.Disk)
	next.Node, next.State, next.Available, next.Problem = "", metapb.Disk_FAILED, 0, "it was removed"
	next.Removed, next.Lost, next.Swapping = true, true, c.Swap
	if c.Swap && next.Location == nil {
		next.Location = &metapb.DiskLocation{Node: old.Node}
	}
	d.endDrain(next)
	d.setDisk(id, next)
	d.emit(&metapb.Event{Type: DiskRemoved, Node: old.Node, DiskId: old.Id}, "disk %s at %q of node %q was removed", id, old.Path, old.Node)
	return nil
}

func inService(d *metapb.Disk) bool { return d.State != metapb.Disk_FAILED && !d.Lost }

// dependents returns the names of the volumes that would lose data without a disk or, with
// redundancy, a replica.
func (v *View) dependents(d disk, redundancy bool) (names []string) {
	for vol := range values(v.volumes) {
		if vol.record(d.Id) == nil {
			continue
		}
		survives := func(n diskNumber) bool {
			other := v.Disk(v.numbered[n-1])
			return n != d.number && inService(other) && !isOut(vol.record(other.Id))
		}
		for _, r := range entries(vol.extentGroups) {
			on := r[:r.count()]
			if slices.Contains(on, d.number) && (redundancy || !slices.ContainsFunc(on, survives)) {
				names = append(names, vol.Name)
				break
			}
		}
	}
	return names
}

// DiskName names a disk for people: "node:place (first 8 characters of the id)". The node is
// omitted if it is unknown.
func DiskName(d *metapb.Disk) string {
	location := d.Place()
	if d.LastNode() != "" {
		location = d.LastNode() + ":" + location
	}
	return fmt.Sprintf("%s (%.8s)", location, d.GetId())
}

func (d *draft) setDiskType(c *metapb.SetDiskType) (*metapb.Disk, error) {
	id, old, err := d.findDisk(c.DiskId)
	if err := cmp.Or(metapb.ValidateDiskType(c.Type), err); err != nil {
		return nil, err
	}
	if old.AssignedType == c.Type {
		return old.Disk, nil
	}
	next := proto.CloneOf(old.Disk)
	next.AssignedType = c.Type
	d.setDisk(id, next)
	d.emit(&metapb.Event{Type: DiskTypeChanged, Node: next.Node, DiskId: next.Id},
		"the type of disk %s is %s now", next.Id, cmp.Or(placement.DiskType(next), "unknown"))
	return next, nil
}

// MaxIncidents is how many incidents of corruption the state keeps for a disk.
const MaxIncidents = 100

func (d *draft) findDisk(text string) (block.DiskID, disk, error) {
	id, err := parseDisk(text)
	if err != nil {
		return id, disk{}, err
	}
	old, ok := d.disks.Get(id)
	if !ok {
		return id, old, fmt.Errorf("%w: disk %s is not registered", block.ErrNotFound, id)
	}
	return id, old, nil
}

// recordCorruption stores every rise of the total, even one that is no incident. Otherwise a new
// leader would count it again.
func (d *draft) recordCorruption(c *metapb.RecordCorruption) error {
	id, old, err := d.findDisk(c.DiskId)
	if err != nil || !old.Corruption.RisesTo(c.Process, c.Total) {
		return err
	}
	if err := checkText("disk "+old.Id, c.Process); err != nil {
		return err
	}
	next := proto.CloneOf(old.Disk)
	next.Corruption = cmp.Or(next.Corruption, &metapb.Corruption{})
	history := next.Corruption
	history.Process, history.Total = c.Process, c.Total
	if history.IncidentsAfter(c.MergeAfter) == 0 {
		history.Incidents = append(history.Incidents, d.time)
		history.Incidents = history.Incidents[max(len(history.Incidents)-MaxIncidents, 0):]
		if n := history.IncidentsAfter(c.CountAfter); n == int(c.Limit) && n > old.Corruption.IncidentsAfter(c.CountAfter) {
			d.emit(&metapb.Event{Type: DiskCorrupting, Node: next.Node, DiskId: next.Id},
				"disk %s at %q of node %q keeps corrupting data (incidents within a week: %d): replace it", next.Id, next.Path, next.Node, n)
		}
	}
	d.setDisk(id, next)
	return nil
}

// drainCorrupting checks the incidents again, so that it cannot undo a concurrent cancellation.
func (d *draft) drainCorrupting(c *metapb.DrainCorrupting) error {
	id, old, err := d.findDisk(c.DiskId)
	if err != nil || old.Drained {
		return err
	}
	if n := old.Corruption.IncidentsAfter(max(c.CountAfter, old.Corruption.GetKeptAt())); n < max(int(c.Limit), 1) {
		return fmt.Errorf("%w: disk %s has only %d recent incidents of corruption", block.ErrPrecondition, id, n)
	}
	if other := d.AutomaticDrain(); other != nil {
		return fmt.Errorf("%w: disk %s is still being drained because it corrupts data", block.ErrPrecondition, other.Id)
	}
	next := proto.CloneOf(old.Disk)
	next.Drained, next.Corruption.Drained = true, true
	d.setDisk(id, next)
	d.emit(&metapb.Event{Type: DiskDrained, Node: next.Node, DiskId: next.Id},
		"disk %s at %q of node %q started draining, because it keeps corrupting data: do not remove it until its data has moved to other disks", next.Id, next.Path, next.Node)
	return nil
}

// endDrain ends the drain of a disk that is not stored yet. Its past incidents start no other.
func (d *draft) endDrain(next *metapb.Disk) {
	if next.Drained && next.Corruption != nil {
		next.Corruption.Drained, next.Corruption.KeptAt = false, d.time
	}
	next.Drained = false
}

// AutomaticDrain returns a disk that is being drained because it corrupts data, or nil.
func (v *View) AutomaticDrain() *metapb.Disk {
	for d := range values(v.disks) {
		if d.Corruption.GetDrained() && v.Holds(d.Id) {
			return d.Disk
		}
	}
	return nil
}

func checkCorruption(d *metapb.Disk) error {
	history := d.Corruption
	if d.Errors != nil || history != nil && (len(history.Incidents) > MaxIncidents || history.Drained && !d.Drained) {
		return broken("disk %s has drained %t, the history %v and the stored errors %v", d.Id, d.Drained, history, d.Errors)
	}
	return nil
}
