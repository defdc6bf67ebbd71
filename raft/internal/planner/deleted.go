package planner

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// A deleted volume has the needs of any other. This file gives them the lowest priority.

// repairDeleted is the last phase. It gets the space and the nodes that live volumes leave.
func (r *round) repairDeleted() {
	r.rememberDeleted()
	jobs := r.repairJobs(true)
	if len(jobs)+len(r.storedDeleted) > 0 {
		r.busy = r.busyNodes()
	}
	slices.SortStableFunc(jobs, func(a, b rankedJob) int { return cmp.Compare(a.reason, b.reason) })
	jobs = withoutFollowers(jobs)
	r.phase(r.storedDeleted, jobs, (*job).rescues)
	r.phase(r.storedDeleted, jobs, func(j *job) bool { return !j.rescues() && !j.dropsLast() })
	r.phase(r.storedDeleted, jobs, (*job).dropsLast)
	if r.historyComplete() {
		r.relieveDeleted()
	}
}

// withoutFollowers omits the other groups of a share until its last replicas have left. If they were
// reported as stuck, the whole share would yield, and the volume with it.
func withoutFollowers(jobs []rankedJob) []rankedJob {
	rescued := map[volumeDisk]bool{}
	share := func(j rankedJob) volumeDisk { return volumeDisk{j.family.id, j.from.id()} }
	for _, j := range jobs {
		rescued[share(j)] = rescued[share(j)] || j.rescues()
	}
	return slices.DeleteFunc(jobs, func(j rankedJob) bool { return rescued[share(j)] && !j.rescues() })
}

// relieveDeleted moves last replicas off the disks above the high-water mark, where they would soon be
// purged. The other replicas there yield instead.
func (r *round) relieveDeleted() {
	for _, d := range r.disks {
		for _, f := range d.families {
			if !f.retained || !d.reachable || d.used-d.leaving <= d.level(placement.HighWater) {
				continue
			}
			if parts := f.share(d); f.idle() && len(f.recentDisks) == 0 && lastReplica(parts, d) {
				if t := r.placeWhole(r.newJob(need{metapb.Move_RELIEF, freeSpace, d}, parts), ceiling); t != nil {
					r.submit(t)
				}
			}
		}
	}
}

// lastReplica reports whether a disk has a live replica of a part, and no disk that stays has another.
func lastReplica(parts []part, d *disk) bool {
	return d != nil && slices.ContainsFunc(parts, func(p part) bool {
		return p.live(d) && p.count(d, func(o *disk) bool { return p.live(o) && !placement.Leaves(o.Disk) }) == 0
	})
}

// rescues reports whether a job takes a deleted volume's last replica off a disk that leaves.
func (j *job) rescues() bool {
	return j.family != nil && j.family.retained && j.reason < metapb.Move_POLICY && j.goal != dropReplica && lastReplica(j.parts, j.from)
}

// yieldsTo returns the reclaimable bytes of a disk that may yield to a job.
func (r *round) yieldsTo(j *job, d *disk) int64 {
	switch {
	case !j.family.retained:
		return d.reclaimable
	case j.rescues():
		return r.Spare(d.Disk)
	}
	return 0
}

// busyNodes returns the nodes that take part in a necessary move or a resync of a live volume.
func (r *round) busyNodes() map[string]bool {
	busy := map[string]bool{}
	for _, t := range r.active {
		if t.to != nil && !t.stalled() && (t.urgent || t.reason < metapb.Move_RELIEF) {
			busy[t.to.Node], busy[t.source().Node] = true, true
		}
	}
	for _, f := range r.families {
		for _, v := range f.volumes {
			for _, p := range v.layout {
				if !f.retained && p.redundancy() > 0 && p.count(nil, p.resyncs) > 0 {
					for _, d := range p.disks {
						busy[d.Node] = true
					}
				}
			}
		}
	}
	return busy
}

// resyncs reports whether the volume's replica on a disk is out, and can catch up.
func (v *volume) resyncs(d *disk) bool {
	return d.reachable && !v.live(d) && !d.Lost && !d.aboveHighWater()
}

// delaysLive reports whether a transfer of a deleted volume would compete with a live one's.
func (r *round) delaysLive(t *transfer) bool {
	return t.to != nil && (r.busy[t.to.Node] || r.busy[t.source().Node])
}

// rememberDeleted records the disks of each deleted family for as long as it stays deleted. A
// replica on a disk that leaves does not go for lack of space, so that disk is forgotten.
func (r *round) rememberDeleted() {
	for _, f := range r.families {
		if !f.retained {
			continue
		}
		before := slices.DeleteFunc(slices.Clone(r.History.deletedOn[f.id]), func(id string) bool { return slices.Contains(f.disks, r.diskByID[id]) })
		f.yielded = slices.Clip(before)
		for _, d := range f.disks {
			if !placement.Leaves(d.Disk) {
				before = append(before, d.Id)
			}
		}
		r.next.deletedOn[f.id] = before
	}
}

// leavesAlone reports whether a deleted volume must stay off a disk for now: a live job waits for room
// there, or it is still deleting reclaimed data. That space was made for other work, and the leader
// would mistake a replica that returns for one that is not deleted yet.
func (j *job) leavesAlone(d *disk) bool { return j.family.retained && (d.reserved || d.freeing) }

// wouldYieldAgain reports whether a job would bring a replica back to a disk that has given it up,
// and that has not gained much room since.
func (j *job) wouldYieldAgain(d *disk) bool {
	return j.goal == addReplica && slices.Contains(j.family.yielded, d.Id) && j.size(d) > d.room(lowWater)
}

// fitsAmong reports whether the disks that are open to a job have room for all of it together, once
// data has yielded. A part of a deleted volume is of no use.
func (r *round) fitsAmong(j *job, roomOn func(*disk, float64) int64, open func(part, *disk) bool) bool {
	largest := slices.MaxFunc(j.groups, func(a, b group) int { return cmp.Compare(a.shared, b.shared) })
	counted := map[*fileSystem]bool{}
	var sum int64
	for _, d := range r.disks {
		room := roomOn(d, j.limit()) + r.yieldsTo(j, d)
		if room < 0 || counted[d.fileSystem] || j.wouldYieldAgain(d) || !slices.ContainsFunc(j.parts, func(p part) bool { return open(p, d) }) {
			continue
		}
		if price := r.pricing(j, d); price.now(largest) <= room {
			if counted[d.fileSystem], sum = true, sum+room; sum >= price.total() {
				return true
			}
		}
	}
	return false
}

// awaits reports whether a blocked job of a deleted volume lacks something other than room: figures,
// another replica that will return, or a target that is only unavailable. The last report of a disk
// decides whether it has room.
func (r *round) awaits(j *job) bool {
	if waits := j.returning() != nil; waits || j.redundancy() == 0 {
		return waits
	}
	j = r.withParts(j, j.parts)
	return j.guessed && !r.historyComplete() ||
		r.fitsAmong(j, (*disk).futureRoom, func(p part, d *disk) bool { return !d.Lost && r.hindrance(j, p, d) < targetFileTooLarge })
}

// returning returns the disk of another replica that is down or resyncs, or nil.
func (j *job) returning() *disk {
	for _, p := range j.parts {
		for _, d := range p.disks {
			if d != j.from && (p.resyncs(d) || !d.reachable && !d.Lost && d.State != metapb.Disk_FAILED) {
				return d
			}
		}
	}
	return nil
}

// describeWait continues the obstacle of a deleted volume with the replica that it waits for, if any.
func (j *job) describeWait() string {
	if d := j.returning(); d != nil && d.Node != "" {
		return "; it waits for its replica on node " + d.Node
	}
	return ""
}

// deletedID returns the id of the deleted volume that v is, or is a snapshot of.
func (v *volume) deletedID() string {
	if v.Snapshot {
		return v.Source.GetVolumeId()
	}
	return v.Id
}
