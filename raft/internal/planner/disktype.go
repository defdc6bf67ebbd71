package planner

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// This file has the rules of "Types of disk" in DESIGN.md.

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
