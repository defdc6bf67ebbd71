package planner

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// loadWaiting merges the waiting writes by volume and disk, and marks their disks as full.
func (r *round) loadWaiting() {
	var merged []Waiting
	order := func(a, b Waiting) int { return cmp.Or(a.Volume.Compare(b.Volume.UUID), cmp.Compare(a.Disk, b.Disk)) }
	for _, w := range slices.SortedFunc(slices.Values(r.Waiting), order) {
		if n := len(merged); n > 0 && order(merged[n-1], w) == 0 {
			merged[n-1].ExtentGroups = slices.Concat(merged[n-1].ExtentGroups, w.ExtentGroups)
		} else {
			merged = append(merged, w)
		}
	}
	r.Waiting = merged
	for _, w := range r.Waiting {
		v, d := r.volumeByID[w.Volume], r.diskByID[w.Disk]
		if d == nil || v != nil && v.hasLeft(d, w.ExtentGroups) {
			continue
		}
		d.full, d.used, d.reclaimable = true, d.capacity, 0 // reclaiming has not helped
		if v != nil {
			r.next.overflows[volumeDisk{v.family.id, d.Id}] = r.Now
		}
	}
}

// hasLeft reports whether there are groups, and all of them are on other disks by now.
func (v *volume) hasLeft(d *disk, groups []uint32) bool {
	return len(groups) > 0 && v.move.GetToDisk() != d.Id && !slices.ContainsFunc(groups, func(group uint32) bool {
		return !slices.ContainsFunc(v.layout, func(p part) bool { return p.has(group) && !p.on(d) })
	})
}

// unblockWrites is the phase of urgent relief. It records a remedy for all waiting writes.
func (r *round) unblockWrites() {
	for _, t := range r.stored {
		// Writes resume with the first group that moves, and would soon wait again.
		if t.urgent = t.urgent && t.from != nil && (r.awaited(t) || t.from.aboveHighWater()); t.urgent {
			r.keep(t)
		}
	}
	for _, w := range r.Waiting {
		v, d := r.volumeByID[w.Volume], r.diskByID[w.Disk]
		remedy := metapb.ReportFullResponse_NONE
		switch {
		case r.view.Volume(w.Volume) == nil:
		case w.Disk == "" && r.unblockAllocation(w), d != nil && r.unblockDisk(v, d, w.ExtentGroups):
			remedy = metapb.ReportFullResponse_MOVE
		case v != nil && d != nil && v.canSpare(d):
			remedy = metapb.ReportFullResponse_MARK_OUT
		}
		r.next.remedies[volumeDisk{w.Volume, w.Disk}] = remedy
	}
	r.searches = 0
}

// awaited reports whether writes of a transfer's family wait, or an allocation does.
func (r *round) awaited(t *transfer) bool {
	return slices.ContainsFunc(r.Waiting, func(w Waiting) bool {
		v := r.volumeByID[w.Volume]
		return w.Disk == "" || v != nil && v.family == t.family
	})
}

// unblockDisk reports whether moves will let a volume's writes to a full disk go on. v is nil if
// the volume has no extent groups yet.
func (r *round) unblockDisk(v *volume, d *disk, groups []uint32) bool {
	if v != nil && v.hasLeft(d, groups) {
		return true
	}
	if v == nil || v.groupsOn(d) == 0 {
		return r.freeUrgently(d, nil)
	}
	r.keepDepartures(d, true)
	if t := v.transfer; t != nil && t.from == d && !t.stalled() {
		if t.waiting == nil {
			t.waiting = groupSet{}.add(groups)
		}
		return true
	}
	if d.gainsRoom() {
		return true
	}
	parts := slices.DeleteFunc(v.family.share(d), func(p part) bool { return p.redundancy() == 0 })
	if len(parts) == 0 {
		return r.freeUrgently(d, v.family)
	}
	j := r.newJob(need{metapb.Move_RELIEF, freeSpace, d}, parts)
	j.urgent, j.writer, j.waiting = true, v, groupSet{}.add(groups)
	t := r.place(j)
	if t == nil && (r.freeUrgently(d, v.family) || r.makeRoomFor(j)) {
		return true
	}
	if t == nil {
		t = r.placeWriterAlone(j)
	}
	if t != nil {
		r.submit(t) // queued if the volume is leaving another full disk first
	}
	return t != nil
}

// gainsRoom reports whether enough data is leaving a full disk for writes to resume.
func (s *fileSystem) gainsRoom() bool {
	return s.leaving > 0 && s.leaving >= space.WorthFreeing(s.capacity)
}

// freeUrgently reports whether a full disk gains room, if necessary by moving a family other than
// except.
func (r *round) freeUrgently(d *disk, except *family) bool {
	if r.keepDepartures(d, true); d.gainsRoom() {
		return true
	}
	t := r.evict(r.movableShares(d, except, true), d.least()-d.level(ceiling))
	if t != nil {
		r.submit(t)
	}
	return t != nil
}

// placeWriterAlone finds a target for the groups with waiting writes, without the relatives.
func (r *round) placeWriterAlone(j *job) *transfer {
	parts := j.partsOf(j.writer)
	if len(j.waiting) > 0 {
		parts, _ = j.waiting.divide(parts...)
	}
	if len(parts) == 0 {
		return nil
	}
	return r.place(r.withParts(j, parts))
}

// unblockAllocation reports whether moves will give enough nodes room for a new extent group.
func (r *round) unblockAllocation(w Waiting) bool {
	v := &volume{Volume: r.view.Volume(w.Volume), home: r.view.RackOf(w.Volume)}
	var full []*disk
	withRoom := map[string]bool{} // by node
	for _, d := range r.disks {
		switch {
		case d.State == metapb.Disk_FAILED, !v.allows(d.class), len(w.ExtentGroups) > 0 && !r.withinFile(v, slices.Min(w.ExtentGroups), d):
		case !d.full && d.capacity-d.used >= r.view.Geometry().ExtentSize:
			withRoom[d.Node] = true
		case d.pool != nil:
			full = append(full, d)
		}
	}
	wanted := int(v.Wanted().Replicas)
	if len(withRoom) >= wanted { // either a move has just made room, or space is not the obstacle
		return slices.ContainsFunc(r.disks, func(d *disk) bool { return v.allows(d.class) && d.gainsRoom() })
	}
	slices.SortStableFunc(full, func(a, b *disk) int { return fullerFirst(b, a) })
	for _, d := range full {
		if len(withRoom) < wanted && !withRoom[d.Node] && r.freeUrgently(d, nil) {
			withRoom[d.Node] = true
		}
	}
	return len(withRoom) == wanted
}

// canSpare reports whether the replica on a full disk may be marked out. That affects all of the
// volume's groups on the disk, so each must keep two live replicas with room to grow.
func (v *volume) canSpare(full *disk) bool {
	roomy := func(d *disk) bool { return v.live(d) && !d.aboveHighWater() }
	return v.groupsOn(full) > 0 && !slices.ContainsFunc(v.layout, func(p part) bool { return p.on(full) && p.count(full, roomy) < 2 })
}
