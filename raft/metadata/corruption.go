package metadata

import (
	"cmp"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
