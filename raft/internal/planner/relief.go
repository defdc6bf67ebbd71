package planner

import (
	"cmp"
	"math"
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

const (
	// maxSearches bounds the searches for room in one round, which are costly in a full cluster.
	// Jobs beyond it count as blocked until those before them are done.
	maxSearches = 1024
	// roomAttempts is the number of disks on which one job tries to make room.
	roomAttempts = 8
)

// relieve moves data off the disks above the high-water mark, the fullest first.
func (r *round) relieve() {
	for _, d := range r.sourcesAbove(placement.HighWater) {
		shares := r.movableShares(d, nil, false)
		for _, j := range shares {
			j.reach = noSlower
		}
		for d.least() > d.level(ceiling) {
			t := r.evict(shares, d.least()-d.level(lowWater))
			if t == nil {
				r.reclaimForRelief(d, shares)
				break
			}
			r.submit(t)
		}
	}
}

// reclaimForRelief asks for room for the smallest share whose departure lets the accepted work on a
// disk finish. Other relief costs no reclaimable data.
func (r *round) reclaimForRelief(d *disk, shares []*job) {
	firm := d.firm - d.firmLeaving
	excess := d.least() + firm - d.level(brim)
	if firm <= 0 || excess <= 0 {
		return
	}
	for _, j := range slices.Backward(shares) {
		if j.shared+j.growth >= excess && j.family.idle() && r.reclaimFor(j, r.prospects(j)) {
			return
		}
	}
}

// sourcesAbove returns the disks in service that stay above a fill level, the fullest first.
func (r *round) sourcesAbove(level float64) []*disk {
	sources := slices.DeleteFunc(slices.Clone(r.disks), func(d *disk) bool {
		return !d.reachable || placement.Leaves(d.Disk) || d.least() <= d.level(level)
	})
	slices.SortFunc(sources, fullerFirst)
	return sources
}

// movableShares returns a relief job for each share on a disk's file system, the largest first.
func (r *round) movableShares(on *disk, except *family, urgent bool) (jobs []*job) {
	if mayReclaim := on.firm > 0 && r.anyReclaimable; !mayReclaim && !r.anyRoom((&job{need: need{goal: freeSpace}, urgent: urgent}).limit()) {
		return nil
	}
	for _, d := range on.disks {
		for _, f := range d.families {
			unreliable := f.cloning || slices.Contains(f.recentDisks, d)
			if f == except || f.retained || !f.idle() || unreliable && !urgent || f.rebuilds() {
				continue
			}
			j := r.newJob(need{metapb.Move_RELIEF, freeSpace, d}, f.share(d))
			if j.urgent = urgent; j.redundancy() > 0 && j.shared > 0 {
				jobs = append(jobs, j)
			}
		}
	}
	slices.SortStableFunc(jobs, func(a, b *job) int { return cmp.Compare(b.shared, a.shared) })
	return jobs
}

func (r *round) anyRoom(limit float64) bool {
	return slices.ContainsFunc(r.pools, func(p *pool) bool { return p.disks[0].most() < p.disks[0].level(limit) })
}

func (f *family) rebuilds() bool {
	return slices.ContainsFunc(f.volumes, func(v *volume) bool { return v.move.GetReason() == metapb.Move_REBUILD })
}

// evict chooses a transfer towards freeing some bytes, from shares in descending order of size. It
// prefers one that stays on its own type.
func (r *round) evict(shares []*job, wanted int64) *transfer {
	if len(r.types) > 1 {
		own := make([]*job, len(shares))
		for i, j := range shares {
			own[i] = j.within(ownType)
		}
		if t := r.evictBySize(own, wanted); t != nil {
			return t
		}
	}
	return r.evictBySize(shares, wanted)
}

// evictBySize takes the smallest whole share that suffices, or the largest that fits anywhere, or part
// of one.
func (r *round) evictBySize(shares []*job, wanted int64) *transfer {
	order := slices.DeleteFunc(slices.Clone(shares), func(j *job) bool { return !j.family.idle() })
	sufficient := 0
	for sufficient < len(order) && order[sufficient].shared >= wanted {
		sufficient++
	}
	slices.Reverse(order[:sufficient])
	for _, j := range order {
		if j.shared < shares[0].shared/negligible {
			break
		}
		if t := r.placeWhole(j, ceiling); t != nil {
			return t
		}
	}
	for _, j := range order {
		if t := r.placeSome(j, wanted); t != nil {
			return t
		}
	}
	return nil
}

// prospect is a disk that could take a part of a job, if it had room for the needed bytes.
type prospect struct {
	*disk
	needed int64
}

func (j *job) missing(p prospect) int64 { return p.needed - p.futureRoom(j.limit()) }

// prospects returns those of a job, beginning with the one that lacks least.
func (r *round) prospects(j *job) (prospects []prospect) {
	for p := range r.poolsFor(j) {
		if r.searches++; r.searches > maxSearches {
			return nil
		}
		for _, d := range p.disks {
			if needed, ok := r.leastNeeded(j, d); ok {
				prospects = append(prospects, prospect{d, needed})
			}
		}
	}
	slices.SortStableFunc(prospects, func(a, b prospect) int { return cmp.Compare(j.missing(a), j.missing(b)) })
	return prospects
}

// makeRoomFor reports whether a job that fits nowhere now will find room on an eligible disk. If
// necessary, it asks for reclaimable data to yield, or else moves other families off one.
func (r *round) makeRoomFor(j *job) bool {
	prospects, live := r.prospects(j), len(r.liveParts(j))
	if j.goal == reachHome { // a preference displaces no live data, and nothing for a backup's snapshot
		return live == len(j.parts) && r.reclaimFor(j, prospects)
	}
	if r.reclaimFor(j, prospects) {
		return true
	}
	for _, p := range prospects[:min(len(prospects), roomAttempts)] {
		r.keepDepartures(p.disk, j.urgent)
		excess := j.missing(p) - p.reclaimable
		if j.missing(p) <= 0 && p.inTransit() || excess > 0 && live > 0 && r.vacate(p.disk, excess, j.family, j.urgent) {
			p.reserved = true
			return true
		}
	}
	return false
}

// reclaimFor reports whether reclaimable data can make room for a job, and records the shortage on
// the disk that loses least. A rebuild or a waiting write gains from each extent group. Other jobs
// must fit as a whole.
func (r *round) reclaimFor(j *job, prospects []prospect) bool {
	var room int64
	for _, p := range prospects {
		room += max(0, p.futureRoom(j.limit())+r.yieldsTo(j, p.disk))
	}
	var possible []prospect
	for _, p := range prospects {
		switch lacks := j.missing(p); {
		case lacks <= 0 && p.inTransit():
			return false
		case lacks <= 0, lacks > r.yieldsTo(j, p.disk):
		case j.urgent, j.reason == metapb.Move_REBUILD, r.pricing(j, p.disk).total() <= room:
			possible = append(possible, p)
		}
		if len(possible) == roomAttempts {
			break
		}
	}
	if len(possible) == 0 || len(r.liveParts(j)) == 0 && !j.rescues() {
		return false
	}
	goal := func(p prospect) int64 { return p.used - j.missing(p) }
	p := slices.MinFunc(possible, func(a, b prospect) int { return cmp.Compare(r.Loss(a.Disk, goal(a)), r.Loss(b.Disk, goal(b))) })
	if _, asked := r.shortages[p.Id]; !asked && !r.paused(j) {
		r.shortages[p.Id] = goal(p)
	}
	p.reserved = true
	return true
}

func (s *fileSystem) inTransit() bool { return s.arriving > 0 || s.leaving > 0 }

// leastNeeded is the room that a disk needs for the smallest useful group of a job, if it can ever
// take one.
func (r *round) leastNeeded(j *job, d *disk) (needed int64, ok bool) {
	if (&transfer{job: j, to: d}).stalled() {
		return 0, false
	}
	needed, price := math.MaxInt64, r.pricing(j, d)
	if j.goal == reachHome { // it moves as a whole
		return price.total(), r.admitsAll(j, d)
	}
	for _, g := range r.admitted(j, d) {
		if j.helps(g.index, g.shared) {
			needed = min(needed, price.now(g))
		}
	}
	return needed, needed <= d.level(j.limit())
}

// keepDepartures reviews the stored transfers off a disk ahead of their phases, because a job of
// higher priority depends on them.
func (r *round) keepDepartures(d *disk, urgent bool) {
	for _, t := range r.storedFrom[d.fileSystem] {
		if r.keep(t) && urgent {
			t.urgent = true
		}
	}
}

// vacate moves at least the wanted bytes off a disk, or nothing. The family except stays.
func (r *round) vacate(d *disk, wanted int64, except *family, urgent bool) bool {
	shares := r.movableShares(d, except, urgent)
	var chosen []*transfer
	for wanted > 0 {
		t := r.evict(shares, wanted)
		if t == nil {
			break
		}
		shares = slices.DeleteFunc(shares, func(j *job) bool { return j.family == t.family })
		chosen, wanted = append(chosen, t), wanted-t.shared
		t.to.expect(t.size(t.to)) // tentatively
	}
	for _, t := range chosen {
		if t.to.expect(-t.size(t.to)); wanted <= 0 {
			r.submit(t)
		}
	}
	return wanted <= 0
}
