package planner

import (
	"cmp"
	"iter"
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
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

// command collects changes up to the limits of one PlanMoves. At three bytes for an extent group
// and 150 for a move, these keep it below 1 MiB.
type command struct {
	changes []*metapb.VolumeMove
	groups  int
}

// add appends all of the changes, or none if they do not fit.
func (c *command) add(changes ...*metapb.VolumeMove) bool {
	groups := c.groups
	for _, change := range changes {
		groups += len(change.GetMove().GetExtentGroups())
	}
	if len(c.changes)+len(changes) > metadata.MaxPlannedMoves || groups > metadata.MaxPlannedExtentGroups {
		return false
	}
	c.changes, c.groups = append(c.changes, changes...), groups
	return true
}

// result turns the round's decisions into changes of the stored moves.
func (r *round) result() Result {
	out := Result{Problems: r.problems, Shortages: r.shortages, NextConsumer: r.nextConsumer}
	var c command
	for _, f := range r.families {
		for _, v := range f.volumes {
			// Cancellations leave half of the command to new moves, which may be urgent.
			if v.move != nil && v.transfer == nil && len(c.changes) < metadata.MaxPlannedMoves/2 {
				c.add(&metapb.VolumeMove{VolumeId: v.Id})
			}
		}
	}
	for _, t := range r.active {
		r.emit(t, &c, &out)
	}
	for _, t := range r.queued {
		for w := range t.work() {
			out.Queued = append(out.Queued, t.toCopy(w))
		}
	}
	slices.SortStableFunc(out.Queued, func(a, b Work) int {
		balanceLast := query.TrueFirst(a.Reason != metapb.Move_BALANCE, b.Reason != metapb.Move_BALANCE)
		return cmp.Or(query.TrueFirst(a.Urgent, b.Urgent), balanceLast, cmp.Compare(a.Reason, b.Reason))
	})
	if len(c.changes) > 0 {
		out.Changes = &metapb.PlanMoves{Moves: c.changes}
	}
	out.History = r.next
	return out
}

// emit adds an active transfer to the command. A family that does not fit waits for the next round,
// unless it would fit no command; then its older snapshots follow.
func (r *round) emit(t *transfer, c *command, out *Result) {
	var moves []activeMove
	var changes []*metapb.VolumeMove
	for w, parts := range t.work() {
		move := t.moveOf(parts, t.toCopy(w).Bytes)
		moves = append(moves, activeMove{w, t.groups, move.ExtentGroups})
		if move != parts[0].move {
			// The choice of disks depends on the other replicas, which a move in progress can change
			// before this command commits.
			changes = append(changes, &metapb.VolumeMove{VolumeId: parts[0].Id, Move: move, Version: parts[0].Version})
		}
	}
	deferred := map[string]bool{}
	if !c.add(changes...) {
		oversized := !new(command).add(changes...)
		t.sortForCopying(changes)
		for _, change := range changes {
			deferred[change.VolumeId] = !oversized || !c.add(change)
		}
	}
	for _, m := range moves {
		if deferred[r.volumeByID[m.Volume].Id] {
			out.Queued = append(out.Queued, t.toCopy(m.Work))
		} else {
			out.Active, r.next.active = append(out.Active, t.toCopy(m.Work)), append(r.next.active, m)
		}
	}
}

// sortForCopying orders moves as primaries carry them out: live volumes, then snapshots from the newest.
func (t *transfer) sortForCopying(changes []*metapb.VolumeMove) {
	byID := map[string]*volume{}
	for v := range byVolume(t.parts) {
		byID[v.Id] = v
	}
	slices.SortStableFunc(changes, func(x, y *metapb.VolumeMove) int {
		a, b := byID[x.VolumeId], byID[y.VolumeId]
		return cmp.Or(query.TrueFirst(!a.Snapshot, !b.Snapshot), cmp.Compare(b.Source.GetTakenAt(), a.Source.GetTakenAt()))
	})
}

// work yields each volume's portion of a transfer, with its parts.
func (t *transfer) work() iter.Seq2[Work, []part] {
	return func(yield func(Work, []part) bool) {
		var total int64 // each volume counts one byte more, so that it is not zero
		for _, charged := range t.charged {
			total += charged + 1
		}
		i := 0
		for v, parts := range byVolume(t.parts) {
			w := Work{Volume: v.id, From: t.from.id(), To: t.to.id(), Reason: t.reason, Urgent: t.urgent}
			w.Bytes = portion(t.size(t.to), t.charged[i]+1, total)
			for _, p := range parts {
				w.ExtentGroups += len(p.groups)
			}
			if i++; !yield(w, parts) {
				return
			}
		}
	}
}

// toCopy returns work with the bytes that it copies: none for a drop.
func (t *transfer) toCopy(w Work) Work {
	if t.goal == dropReplica {
		w.Bytes = 0
	}
	return w
}

// moveOf returns the move for one volume's parts: the stored one, if that needs no change. Groups
// with waiting writes go first, then the least redundant.
func (t *transfer) moveOf(parts []part, size int64) *metapb.Move {
	move := &metapb.Move{FromDisk: t.from.id(), ToDisk: t.to.id(), Reason: t.reason, Urgent: t.urgent, Bytes: size}
	for _, p := range slices.SortedStableFunc(slices.Values(parts), func(a, b part) int { return a.redundancy() - b.redundancy() }) {
		move.ExtentGroups = append(move.ExtentGroups, p.groups...)
	}
	stored := parts[0].move
	if t.kept && len(stored.GetExtentGroups()) == len(move.ExtentGroups) {
		if stored.Urgent == t.urgent {
			return stored
		}
		move.ExtentGroups, move.Bytes = slices.Clone(stored.ExtentGroups), stored.Bytes
	}
	slices.SortStableFunc(move.ExtentGroups, func(a, b uint32) int { return query.TrueFirst(t.waiting[a], t.waiting[b]) })
	return move
}
