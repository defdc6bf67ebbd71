package planner

import (
	"cmp"
	"iter"
	"math"
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// offersPerPool is how many fitting disks of a pool are compared, beginning with the emptiest.
const offersPerPool = 8

// offer is a disk that can take a job, or some of its groups.
type offer struct {
	to     *disk
	size   int64
	groups groupSet // nil: all
}

// bestOffer returns the preferred offer among the family's own disks and the emptiest of each pool,
// as a transfer. It returns nil if no disk below the limit makes one.
func (r *round) bestOffer(j *job, limit float64, ask func(*disk) (offer, bool)) *transfer {
	var best offer
	consider := func(d *disk) bool {
		if d == nil || !j.mayTry(d) || d.room(limit) < 0 {
			return false
		}
		o, ok := ask(d)
		if ok && (best.to == nil || j.compare(o, best) < 0) {
			best = o
		}
		return ok
	}
	for _, d := range j.family.disks {
		consider(d)
	}
	for _, d := range j.family.targets {
		consider(d)
	}
	for p := range r.poolsFor(j) {
		offers := 0
		for _, d := range p.disks {
			if offers == offersPerPool || d.most() > d.level(limit) {
				break
			}
			if consider(d) {
				offers++
			}
		}
	}
	if best.to == nil {
		return nil
	}
	if best.groups != nil {
		parts, _ := best.groups.divide(j.parts...)
		j = r.withParts(j, parts)
	}
	return &transfer{job: j, to: best.to}
}

// poolsFor yields the pools that some part of a job may move to.
func (r *round) poolsFor(j *job) iter.Seq[*pool] {
	return func(yield func(*pool) bool) {
		for _, pl := range r.pools {
			if slices.ContainsFunc(j.parts, func(p part) bool { return j.admitsClass(p, pl.class) }) && !yield(pl) {
				return
			}
		}
	}
}

// mayTry reports whether a disk is open to a new transfer of the job.
func (j *job) mayTry(d *disk) bool {
	return d.pool != nil && !(&transfer{job: j, to: d}).stalled() &&
		(!d.reserved || j.goal != freeSpace) && !j.leavesAlone(d) && !j.wouldYieldAgain(d)
}

// compare orders offers by preference.
func (j *job) compare(a, b offer) int {
	p := j.parts[0]
	by := func(good func(offer) bool) int { return query.TrueFirst(good(a), good(b)) }
	fill := func(o offer) float64 { return o.to.fraction(o.to.most() + o.size) }
	return cmp.Or(
		by(func(o offer) bool { return !slices.Contains(p.overdue, j.from) || o.to.Node != j.from.Node }), // the node may be at fault
		by(func(o offer) bool { return p.spreads() && !p.inRack(o.to.rack, j.from) }),
		by(func(o offer) bool { return o.to.rack == p.home && !p.inRack(p.home, j.from) }),
		by(func(o offer) bool { return o.to.reflink && cmp.Or(j.from, p.disks[0]).reflink }),
		by(func(o offer) bool { return slices.Contains(j.family.targets, o.to) }),
		by(func(o offer) bool { return slices.Contains(j.family.disks, o.to) && (!j.urgent || fill(o) <= ceiling) }),
		by(func(o offer) bool { return fill(o) <= lowWater }),
		placement.Speed(b.to.diskType)-placement.Speed(a.to.diskType),
		len(b.groups)-len(a.groups),
		by(func(o offer) bool { return o.to.hasSlot(j, o.size) }),
		cmp.Compare(fill(a), fill(b)),
		a.to.number-b.to.number,
	)
}

// placeWhole finds a target for all of a job.
func (r *round) placeWhole(j *job, limit float64) *transfer {
	return r.bestOffer(j, limit, func(d *disk) (offer, bool) {
		size := r.pricing(j, d).total()
		return offer{to: d, size: size}, size <= d.room(limit) && r.admitsAll(j, d)
	})
}

// placeSome finds a target for some groups of a job. It takes no more once they free enough bytes.
func (r *round) placeSome(j *job, enough int64) *transfer {
	return r.bestOffer(j, j.limit(), func(d *disk) (offer, bool) {
		price := r.pricing(j, d)
		if !slices.ContainsFunc(j.groups, func(g group) bool { return price.now(g) <= d.room(j.limit()) }) {
			return offer{}, false
		}
		o, useful := offer{to: d, groups: groupSet{}}, false
		var freed, grown int64
		for _, g := range r.admitted(j, d) {
			if useful && freed >= enough && !j.waiting[g.index] {
				break
			}
			// An urgent move goes beyond the ceiling only as far as it must.
			if o.size+price.now(g) > d.room(j.limit()) || useful && j.urgent && grown+price.grown(g) > d.room(ceiling) {
				continue
			}
			o.groups[g.index] = true
			o.size, grown, freed = o.size+price.now(g), grown+price.grown(g), freed+g.shared
			useful = useful || j.helps(g.index, freed)
		}
		return o, useful
	})
}

// helps reports whether moving a group, which frees some bytes, serves the job's goal.
func (j *job) helps(group uint32, freed int64) bool {
	return j.goal != freeSpace || j.waiting[group] || freed >= space.WorthFreeing(j.from.capacity)
}

// place finds a target for all of a job, or else for as much as it takes.
func (r *round) place(j *job) *transfer {
	if t := r.placeOnOwnType(j); t != nil {
		return t
	}
	limit, enough := j.limit(), int64(math.MaxInt64)
	if j.goal == freeSpace {
		limit, enough = ceiling, j.from.least()-j.from.level(lowWater)
		if len(j.waiting) == 0 && !j.helps(0, j.shared) {
			return nil
		}
	}
	if t := r.placeWhole(j, limit); t != nil || j.goal == reachHome {
		return t
	}
	return r.placeSome(j, enough)
}

// The rest of this file has the rules of "Types of disk" in DESIGN.md.

// reach limits the types of disk among which a job searches. A stored move does not record it.
type reach uint8

const (
	anyType  reach = iota
	noSlower       // those that do not slow the replica set down
	ownType
)

// loadTypes finds the own types of a family's volumes. Relatives move together, so each keeps to the
// fastest of those types. A preference for a rack must not take a volume off its type.
func (r *round) loadTypes(f *family) {
	var untyped []*volume
	for _, v := range f.volumes {
		if v.ownType = v.Wanted().DiskType; v.ownType != "" {
			continue
		}
		if v.ownType = v.layout[0].disks[0].diskType; len(r.types) > 1 {
			v.ownType, untyped = v.tally().Own(), append(untyped, v)
		}
	}
	if untyped == nil {
		return
	}
	fastest := slices.MaxFunc(untyped, func(a, b *volume) int { return placement.Speed(a.ownType) - placement.Speed(b.ownType) }).ownType
	for _, v := range untyped {
		if fastest != "" && v.ownType != "" && !placement.MayBeSlower(fastest, v.ownType) {
			v.ownType = fastest
		}
		f.mixed = f.mixed || slices.ContainsFunc(v.layout, func(p part) bool { return slices.ContainsFunc(p.disks, v.strays) })
		if !v.restricted() && !r.racks[v.ownType][v.home] {
			v.home = ""
		}
	}
}

func (v *volume) tally() placement.TypeTally {
	tally := placement.TypeTally{}
	for _, p := range v.layout {
		for _, d := range p.disks {
			tally.Add(d.Disk, len(p.groups))
		}
	}
	return tally
}

// strays reports whether a disk has a type, and that is not the volume's own.
func (v *volume) strays(d *disk) bool { return d.diskType != "" && d.diskType != v.ownType }

// admitsType reports whether a part may move to a type that its policy allows.
func (j *job) admitsType(p part, diskType string) bool {
	switch {
	case diskType == p.ownType:
		return true
	case j.reach == ownType:
		return false
	case j.goal == reachHome:
		return p.ownType == ""
	case j.optional():
		return diskType == j.from.diskType
	}
	return j.reach == anyType || slices.ContainsFunc(p.disks, func(d *disk) bool { return !placement.MayBeSlower(diskType, d.diskType) })
}

func (j *job) within(limit reach) *job {
	next := *j
	next.reach = limit
	return &next
}

// placeOnOwnType is like place, but stays on the volumes' own type. A repair must find room there
// for all of its data, or the volume would fill that type and still be mixed.
func (r *round) placeOnOwnType(j *job) *transfer {
	if len(r.types) == 1 || j.reach == ownType || !slices.ContainsFunc(j.parts, func(p part) bool { return p.Wanted().DiskType == "" }) {
		return nil
	}
	j = j.within(ownType)
	unreclaimed := func(d *disk, limit float64) int64 { return d.room(limit) - r.yieldsTo(j, d) }
	if j.goal != freeSpace && !r.fitsAmong(j, unreclaimed, j.admits) {
		return nil
	}
	return r.place(j)
}

// unmix brings a share of each mixed family back to its own type. It fills a disk beyond the low-water
// mark, because it undoes a slowdown that the cluster has caused.
func (r *round) unmix() {
	for _, f := range r.families {
		if !f.mixed || !f.mayRebalance() {
			continue
		}
		for _, from := range f.disks {
			parts := f.share(from)
			if !parts[0].strays(from) {
				continue
			}
			j := r.newJob(need{metapb.Move_BALANCE, freeSpace, from}, parts).within(ownType)
			t := r.bestOffer(j, ceiling, func(d *disk) (offer, bool) {
				return offer{to: d, size: j.size(d)}, !j.guessed && r.fitsOptional(j, d, ceiling)
			})
			if t != nil {
				r.submit(t)
				break
			}
		}
	}
}
