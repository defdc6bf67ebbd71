package planner

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	balanceFloor = 0.20 // emptier disks are left alone
	balanceGap   = 0.08 // the difference in fill from which data moves
	// A share is not worth a move for space if it is this many times smaller than the others.
	negligible = 16
)

// balance moves whole shares from the fullest disk to the emptiest eligible one, until no such move
// is left. Queued transfers count as done, so that each share goes straight to its final disk.
func (r *round) balance() {
	sources := r.sourcesAbove(balanceFloor)
	tried := make([]int, len(r.disks)) // how many of each disk's families
	for len(sources) > 0 {
		d := sources[0]
		var t *transfer
		if d.least() > d.level(balanceFloor) && r.anyRoom(d.fraction(d.least())-balanceGap) {
			for next := &tried[d.number]; t == nil && *next < len(d.families); *next++ {
				t = r.balanceShare(d.families[*next], d)
			}
		}
		if t == nil {
			sources = sources[1:]
			continue
		}
		r.submit(t)
		i, _ := slices.BinarySearchFunc(sources[1:], d, fullerFirst)
		copy(sources, sources[1:i+1])
		sources[i] = d
	}
}

// mayRebalance reports whether a family is in a state to move for the sake of tidiness.
func (f *family) mayRebalance() bool {
	return !f.retained && !f.cloning && !f.loading && len(f.recentDisks) == 0 && f.idle() && !slices.ContainsFunc(f.volumes, func(v *volume) bool {
		return len(v.stalls) > 0 || slices.ContainsFunc(v.layout, func(p part) bool { return p.redundancy() < len(p.disks) })
	})
}

// balanceShare finds the emptiest disk that a share would bring closer to its source, if any.
func (r *round) balanceShare(f *family, from *disk) *transfer {
	if !f.mayRebalance() {
		return nil
	}
	j := &job{need: need{metapb.Move_BALANCE, freeSpace, from}, family: f, parts: f.share(from)}
	var best *disk
	for p := range r.poolsFor(j) {
		for _, d := range p.disks {
			gap := from.fraction(from.least()) - d.fraction(d.most())
			if gap <= balanceGap || best != nil && emptierFirst(best, d) < 0 {
				break
			}
			if j.groups == nil {
				j.estimate = r.measure(j.parts, from)
			}
			if j.guessed || j.shared <= from.used/int64(len(from.families))/negligible {
				return nil
			}
			if narrows(gap, j.footprint, from, d) && r.fitsOptional(j, d, ceiling) {
				best = d
			}
		}
	}
	if best == nil {
		return nil
	}
	return &transfer{job: j, to: best}
}

// narrows reports whether a gap in fill is worth closing, and moving some data would overshoot by
// at most a third of it.
func narrows(gap float64, data footprint, from, to *disk) bool {
	return gap > balanceGap && from.fraction(data.shared)+to.fraction(data.size(to)) <= gap*4/3
}

// fitsOptional reports whether a job that need not happen can move to a disk without risk.
func (r *round) fitsOptional(j *job, d *disk, limit float64) bool {
	return j.size(d) <= d.room(limit) && j.mayTry(d) && r.admitsAll(j, d) && !r.overflowedLately(j.family, d)
}

// gather moves the groups of scattered families to the disks that hold most of them.
func (r *round) gather() {
	for _, f := range r.families {
		if f.scattered() && f.mayRebalance() {
			if t := r.gatherFamily(f); t != nil {
				r.submit(t)
			}
		}
	}
}

// scattered reports whether a family is on more disks than its widest replica set has.
func (f *family) scattered() bool {
	return !slices.ContainsFunc(f.volumes, func(v *volume) bool { return len(v.layout[0].disks) == len(f.disks) })
}

// gatherFamily finds the largest share that a smaller one can join with all its eligible groups.
func (r *round) gatherFamily(f *family) *transfer {
	shares, groups := map[*disk][]part{}, map[*disk]int{}
	for _, v := range f.volumes {
		for _, p := range v.layout {
			for _, d := range p.disks {
				if shares[d] = append(shares[d], p); !v.local.pins(d) { // it must not draw relatives after it
					groups[d] += len(p.groups)
				}
			}
		}
	}
	disks := slices.SortedFunc(slices.Values(f.disks), func(a, b *disk) int { return cmp.Or(groups[b]-groups[a], emptierFirst(a, b)) })
	jobs := map[*disk]*job{}
	for i, to := range disks {
		if to.pool == nil || to.room(lowWater) <= 0 {
			continue
		}
		for _, from := range slices.Backward(disks[i+1:]) {
			if jobs[from] == nil {
				jobs[from] = r.newJob(need{metapb.Move_BALANCE, freeSpace, from}, shares[from])
			}
			eligible := groupSet{}
			for _, g := range r.admitted(jobs[from], to) {
				eligible[g.index] = true
			}
			if len(eligible) == 0 {
				continue
			}
			parts, _ := eligible.divide(shares[from]...)
			if j := r.withParts(jobs[from], parts); !j.guessed && r.fitsOptional(j, to, lowWater) {
				return r.orReverse(&transfer{job: j, to: to})
			}
		}
	}
	return nil
}

// orReverse returns a gathering transfer, unless balance could then move the joined share back to
// its source. In that case the target's share moves instead.
func (r *round) orReverse(t *transfer) *transfer {
	back := r.newJob(need{metapb.Move_BALANCE, freeSpace, t.to}, t.family.share(t.to))
	fill := t.to.fraction(t.to.most() + t.size(t.to))
	gap := fill - t.from.fraction(t.from.least()-t.shared)
	joined := t.footprint
	joined.add(back.footprint)
	if fill > balanceFloor && narrows(gap, joined, t.to, t.from) && r.fitsOptional(back, t.from, ceiling) {
		return &transfer{job: back, to: t.from}
	}
	return t
}
