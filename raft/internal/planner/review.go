package planner

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// loadMoves gathers the stored moves of each family into transfers.
func (r *round) loadMoves() {
	for _, f := range r.families {
		var own []*transfer
		for _, v := range f.volumes {
			if v.move == nil {
				continue
			}
			from, to := r.disk(v.move.FromDisk), r.disk(v.move.ToDisk)
			i := slices.IndexFunc(own, func(t *transfer) bool {
				return t.from == from && t.to == to && t.reason == v.move.Reason && t.urgent == v.move.Urgent
			})
			if i < 0 {
				t := &transfer{job: &job{need: need{v.move.Reason, freeSpace, from}, family: f, urgent: v.move.Urgent}, to: to}
				if to == nil {
					t.goal = dropReplica
				}
				i, own = len(own), append(own, t)
				if from != nil && !f.retained {
					r.storedFrom[from.fileSystem] = append(r.storedFrom[from.fileSystem], t)
				}
				if to != nil {
					f.targets = append(f.targets, to)
				}
			}
			parts, _ := groupSet{}.add(v.move.ExtentGroups).divide(v.layout...)
			own[i].parts = append(own[i].parts, parts...)
		}
		if f.retained {
			r.storedDeleted = append(r.storedDeleted, own...)
		} else {
			r.stored = append(r.stored, own...)
		}
	}
}

// review keeps the stored transfers of one phase that are still of use. The others are cancelled,
// unless the round gives their volumes new moves.
func (r *round) review(reason metapb.Move_Reason) {
	r.phase(r.stored, nil, func(j *job) bool { return j.reason == reason })
}

// keep reviews a stored transfer, unless that has been done, and reports whether it goes on.
func (r *round) keep(t *transfer) bool {
	if t.reviewed {
		return t.kept
	}
	t.reviewed = true
	parts := slices.DeleteFunc(t.parts, func(p part) bool { return p.transfer != nil || !t.serves(p) })
	if len(parts) == 0 {
		return false
	}
	t.job = r.withParts(t.job, parts)
	var uncopied int64
	if t.to != nil {
		if uncopied = t.uncopied(); r.delaysLive(t) || !r.keepsTarget(t, uncopied) {
			return false
		}
		r.addFollowers(t)
	}
	t.kept = true
	r.activate(t, uncopied)
	return true
}

// serves reports whether a part still needs a stored transfer. It also recovers the transfer's
// goal, which a move does not record.
func (t *transfer) serves(p part) bool {
	if t.reason >= metapb.Move_RELIEF {
		return t.to != nil && p.on(t.from) && p.ready(t.need) && (t.reason != metapb.Move_LOCALITY || p.local.stillNeeds(t))
	}
	for _, n := range p.needs() {
		if n.reason == t.reason && n.from == t.from && (n.goal == dropReplica) == (t.to == nil) {
			t.goal = n.goal
			return p.ready(n)
		}
	}
	return false
}

// uncopied is the size of the groups that the target has no data of yet, from any relative.
func (t *transfer) uncopied() (size int64) {
	begun := groupsOf(t.family.share(t.to))
	for v := range byVolume(t.parts) {
		begun[v.move.ExtentGroups[0]] = true
	}
	for _, g := range t.groups {
		if !begun[g.index] {
			size += g.size(t.to)
		}
	}
	return size
}

// keepsTarget reports whether the target of a stored transfer will still do. Its limits are looser
// than those for a new transfer, so that a little growth cancels nothing.
func (r *round) keepsTarget(t *transfer, uncopied int64) bool {
	limit, optional := 1.0, t.optional()
	if optional || t.family.retained && t.limit() == ceiling {
		limit = placement.HighWater
	}
	switch {
	case t.guessed: // a new leader has no reports yet
		uncopied = 0
	case t.stalled(): // a target that overflows discards the group, so its reports may never show it
		uncopied = t.size(t.to) + r.groupSize
	}
	needed := t.to.used + t.to.committed + uncopied + t.growth
	switch {
	case !r.admitsAll(t.job, t.to):
		return false
	case t.to.contested && t.size(t.to) > t.to.room(limit): // a higher priority has taken its room
		return false
	case !t.to.full && needed <= t.to.level(limit):
	case !optional && !t.stalled() && t.to.reclaimable > 0 && needed-t.to.reclaimable <= t.to.level(brim) && len(r.liveParts(t.job)) > 0:
		// The reclaimable data yields as the disk fills.
	default:
		r.next.overflows[volumeDisk{t.family.id, t.to.Id}] = r.Now
		return false
	}
	return !t.stalled() || !optional && r.place(t.job) == nil
}

// addFollowers extends relief or balance to relatives that it would leave behind, such as those
// that did not fit into its command. In other phases those have needs of their own.
func (r *round) addFollowers(t *transfer) {
	if t.goal != freeSpace || t.reason == metapb.Move_LOCALITY || len(t.family.volumes) == len(t.charged) {
		return
	}
	behind := slices.DeleteFunc(t.family.share(t.from), func(p part) bool {
		return p.move != nil || p.transfer != nil || !p.ready(t.need)
	})
	followers, _ := groupsOf(append(t.family.share(t.to), t.parts...)).divide(behind...)
	if len(followers) == 0 {
		return
	}
	all := r.withParts(t.job, slices.Concat(t.parts, followers))
	if r.admitsAll(all, t.to) && all.size(t.to)-t.size(t.to)+t.uncopied() <= t.to.futureRoom(ceiling) {
		t.job = all
	}
}
