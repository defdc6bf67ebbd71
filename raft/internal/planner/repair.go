package planner

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// needs lists what is wrong with a replica set, most pressing first.
func (p part) needs() (needs []need) {
	wanted := int(p.Wanted().Replicas)
	if len(p.disks) > wanted {
		d := p.surplus()
		needs = append(needs, need{cmp.Or(p.mustLeave(d), metapb.Move_POLICY), dropReplica, d})
		if p.mayDrop(d) {
			return needs
		}
	}
	if len(p.disks) < wanted {
		needs = append(needs, need{metapb.Move_POLICY, addReplica, nil})
	}
	for _, d := range p.disks {
		if reason := p.mustLeave(d); reason != metapb.Move_REASON_UNSPECIFIED {
			needs = append(needs, need{reason, replaceDisk, d})
		}
	}
	switch {
	case len(needs) > 0: // their targets may put the racks right
	case p.doubled() != nil:
		needs = append(needs, need{metapb.Move_POLICY, replaceDisk, p.doubled()})
	case slices.ContainsFunc(p.disks, func(d *disk) bool { return d.Node == "" }): // its rack is unknown
	case p.spreads() && p.rackCount() < min(len(p.disks), len(p.racks)):
		needs = append(needs, need{metapb.Move_POLICY, spreadRacks, p.crowded().leastValuable()})
	case p.home != "" && p.racks[p.home] && !p.inRack(p.home, nil) && !p.family.loading:
		needs = append(needs, need{metapb.Move_POLICY, reachHome, p.leastValuable()})
	}
	return needs
}

// mustLeave returns why the volume's replica cannot stay on a disk, if it cannot.
func (v *volume) mustLeave(d *disk) metapb.Move_Reason {
	switch {
	case d.Lost, slices.Contains(v.overdue, d), d.reachable && d.aboveHighWater() && !v.live(d):
		return metapb.Move_REBUILD
	case d.Drained, v.displacedFrom(d):
		return metapb.Move_DRAIN
	case d.Node != "" && !v.allows(d.class):
		return metapb.Move_POLICY
	}
	return metapb.Move_REASON_UNSPECIFIED
}

// displacedFrom reports whether the departure of a disk's node concerns the volume.
func (v *volume) displacedFrom(d *disk) bool { return d.departure.Displaces(v.kept()) }

// kept returns the policy by which a departure treats the volume. A deleted volume may never get its
// other replicas back, so its last one leaves like that of a volume with one replica.
func (v *volume) kept() *metapb.Policy {
	if v.family.retained && slices.ContainsFunc(v.layout, func(p part) bool { return p.redundancy() <= 1 }) {
		return &metapb.Policy{Replicas: 1}
	}
	return v.Wanted()
}

// doubled returns a replica that shares its node with another, or nil. A disk that was orphaned can
// return to such a node.
func (p part) doubled() *disk {
	for i, d := range p.disks {
		for _, o := range p.disks[:i] {
			if d.Node != "" && d.Node == o.Node {
				return part{p.volume, []*disk{o, d}, p.groups}.leastValuable()
			}
		}
	}
	return nil
}

// crowded returns the part with only the replicas that share their rack.
func (p part) crowded() part {
	return part{p.volume, slices.DeleteFunc(slices.Clone(p.disks), func(d *disk) bool { return !p.inRack(d.rack, d) }), p.groups}
}

// surplus returns the replica to drop. It keeps a rack that the policy still needs, even if the
// drop must then wait for a resync there.
func (p part) surplus() *disk {
	d, crowded := p.leastValuable(), p.crowded()
	if p.spreads() && p.Wanted().Replicas > 1 && len(p.racks) > 1 && len(crowded.disks) > 0 && !d.Lost {
		return crowded.leastValuable()
	}
	return d
}

// leastValuable returns the replica to give up first. The choice ignores usage, so that it is the
// same in every round and for all relatives. Of equals it is the last: placement puts the first
// replica near the primary.
func (p part) leastValuable() *disk {
	return slices.MinFunc(p.disks, func(a, b *disk) int {
		by := func(bad func(*disk) bool) int { return query.TrueFirst(bad(a), bad(b)) }
		return cmp.Or(
			by(func(d *disk) bool { return !p.live(d) }),
			by(func(d *disk) bool { return placement.Leaves(d.Disk) || p.displacedFrom(d) }),
			by(func(d *disk) bool { return !p.allows(d.class) }),
			by(func(d *disk) bool { return p.inRack(d.rack, d) }),
			by(func(d *disk) bool { return !slices.Contains(p.family.consumers, d.Node) }),
			by(p.strays),
			by(func(d *disk) bool { return d.rack != p.home }),
			slices.Index(p.disks, b)-slices.Index(p.disks, a),
		)
	})
}

// mayDrop reports whether enough live replicas would remain: the wanted number if the dropped one
// is out, and otherwise all.
func (p part) mayDrop(d *disk) bool {
	if p.replica(d).GetState() == metapb.Replica_OUT {
		return p.count(d, p.live) >= int(p.Wanted().Replicas)
	}
	return p.count(d, p.live) == len(p.disks)-1
}

// ready reports whether a part has the live replicas that it takes to meet a need.
func (p part) ready(n need) bool {
	if n.goal == dropReplica {
		return p.mayDrop(n.from)
	}
	return p.redundancy() > 0
}

// repair runs the phases that redundancy, drains and policy require.
func (r *round) repair() {
	jobs := r.repairJobs(false)
	for _, reason := range []metapb.Move_Reason{metapb.Move_REBUILD, metapb.Move_DRAIN, metapb.Move_POLICY} {
		r.phase(r.stored, jobs, func(j *job) bool { return j.reason == reason && !j.dropsLast() })
	}
	r.phase(r.stored, jobs, (*job).dropsLast)
}

// dropsLast reports whether a job is a drop that follows its family's new replicas. A volume has
// one move, and its primary may hold a drop without a time limit.
func (j *job) dropsLast() bool { return j.goal == dropReplica && j.family.needsReplica }

// phase reviews the stored transfers that match, and then starts the jobs that do.
func (r *round) phase(stored []*transfer, jobs []rankedJob, match func(*job) bool) {
	for _, t := range stored {
		if !t.reviewed && match(t.job) {
			r.keep(t)
		}
	}
	for _, j := range jobs {
		if match(j.job) {
			r.report(j.job, r.startOrQueue(j.job))
		}
	}
}

// rankedJob is a job that is not measured yet, with the keys of its priority.
type rankedJob struct {
	*job
	live      int
	restores  bool // it adds a live replica
	snapshots bool // see job.yields
}

// repairJobs gathers the needs of the live or the deleted families into jobs, the least redundant first.
func (r *round) repairJobs(deleted bool) (jobs []rankedJob) {
	type kind struct {
		need
		ready, last    bool
		diskType, rack string // relatives whose policies lead to different disks part ways
	}
	byKind := map[kind]*job{}
	for _, f := range r.families {
		if f.retained != deleted {
			continue
		}
		clear(byKind)
		for _, v := range f.volumes {
			for _, p := range v.layout {
				for _, n := range p.needs() {
					k := kind{need: n, ready: p.ready(n), last: (&job{need: n, family: f, parts: []part{p}}).rescues()}
					if n.reason == metapb.Move_POLICY {
						if k.diskType = v.Wanted().DiskType; v.restricted() || n.goal == reachHome {
							k.rack = v.home
						}
					}
					if byKind[k] == nil {
						f.needsReplica = f.needsReplica || n.goal != dropReplica
						byKind[k] = &job{need: n, family: f}
						jobs = append(jobs, rankedJob{job: byKind[k], restores: n.from == nil || !v.live(n.from)})
					}
					byKind[k].parts = append(byKind[k].parts, p)
				}
			}
		}
	}
	for i := range jobs {
		jobs[i].live, jobs[i].snapshots = jobs[i].redundancy(), jobs[i].yields()
	}
	slices.SortStableFunc(jobs, func(a, b rankedJob) int {
		return cmp.Or(a.live-b.live, query.TrueFirst(a.restores, b.restores), query.TrueFirst(!a.snapshots, !b.snapshots))
	})
	return jobs
}

// startOrQueue starts or queues a job. It returns false if the job is blocked.
func (r *round) startOrQueue(j *job) bool {
	if !j.parts[0].ready(j.need) {
		return false
	}
	if j.goal == addReplica {
		defer r.queueFurtherReplica(j)
	}
	parts := j.uncovered()
	if len(parts) == 0 {
		return true
	}
	j = r.withParts(j, parts)
	if j.goal == dropReplica {
		r.submit(&transfer{job: j})
		return true
	}
	if j.family.retained && !r.fitsAmong(j, (*disk).room, func(p part, d *disk) bool { return j.mayTry(d) && j.admits(p, d) }) {
		return j.claimed()
	}
	t := r.place(j)
	if t == nil && (j.claimed() || r.makeRoomFor(j)) {
		r.enqueue(&transfer{job: j})
		return true
	}
	if t == nil && (!j.guessed || r.historyComplete()) {
		var reclaims bool
		if t, reclaims = r.placeLess(j); reclaims {
			r.enqueue(&transfer{job: j})
			return true
		}
	}
	if t == nil {
		return false
	}
	r.submit(t)
	if rest := without(j.parts, func(*volume) *transfer { return t }); len(rest) > 0 {
		r.enqueue(&transfer{job: r.withParts(j, rest)})
	}
	return true
}

// queueFurtherReplica accounts for the second of two missing replicas while the first is under way.
func (r *round) queueFurtherReplica(j *job) {
	parts := slices.DeleteFunc(slices.Clone(j.parts), func(p part) bool {
		return len(p.disks)+1 == int(p.Wanted().Replicas) || p.transfer == nil && !p.queued
	})
	if len(parts) > 0 {
		r.enqueue(&transfer{job: r.withParts(j, parts)})
	}
}

// uncovered returns the parts of a job that no active transfer handles.
func (j *job) uncovered() []part {
	return without(j.parts, func(v *volume) *transfer {
		if t := v.transfer; t != nil && t.from == j.from {
			return t
		}
		return nil
	})
}

// without returns parts less the groups that each volume has in a transfer, which may be nil.
func without(parts []part, transferOf func(*volume) *transfer) (rest []part) {
	for v, own := range byVolume(parts) {
		if t := transferOf(v); t != nil {
			_, own = groupsOf(t.partsOf(v)).divide(own...)
		}
		rest = append(rest, own...)
	}
	return rest
}

func (j *job) partsOf(v *volume) []part {
	for other, own := range byVolume(j.parts) {
		if other == v {
			return own
		}
	}
	return nil
}

// placeLess finds a target for a part of a job whose family fits nowhere: for its live volumes, or
// else for one of them. Without a target, it reports whether reclaimable data will make room.
func (r *round) placeLess(j *job) (_ *transfer, reclaims bool) {
	parts := r.liveParts(j)
	if len(parts) == 0 {
		parts = j.parts
	}
	asks := func(less *job) bool { return r.anyReclaimable && r.reclaimFor(less, r.prospects(less)) }
	if len(parts) < len(j.parts) {
		live := r.withParts(j, parts)
		if t := r.place(live); t != nil || asks(live) {
			return t, t == nil
		}
	}
	var lesser []*job
	for _, own := range byVolume(parts) {
		if len(own) < len(parts) && j.goal != reachHome {
			lesser = append(lesser, r.withParts(j, own))
		}
	}
	for _, less := range lesser {
		if t := r.place(less); t != nil {
			return t, false
		}
	}
	return nil, slices.ContainsFunc(lesser[:min(len(lesser), roomAttempts)], asks)
}

// liveParts returns the parts of a job that are not reclaimable.
func (r *round) liveParts(j *job) []part {
	return slices.DeleteFunc(slices.Clone(j.parts), func(p part) bool { return r.Reclaimable != nil && r.Reclaimable(p.id) })
}
