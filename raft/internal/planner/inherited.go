package planner

import (
	"cmp"
	"maps"
	"math"
	"slices"
)

// addInherited adds the blocks that logged snapshots share with newer relatives outside the job, which
// are charged for them. The result is exact for one whole snapshot, and otherwise an upper bound.
func (r *round) addInherited(e *estimate, parts []part, from *disk) {
	var limit int64
	room, sources := map[uint32]int64{}, map[uint32]*disk{}
	for v, own := range byVolume(r.separated(parts, from)) {
		inherited := map[*disk]int64{}
		for _, p := range own {
			source := p.sizeReporter(from)
			img := r.image(v, source)
			inherited[source] = max(img.used-img.detail.GetCharged(), 0)
			for _, group := range p.groups {
				span := r.span(v, group)
				room[group], sources[group] = room[group]+span-min(span, img.footprint(group, span).shared), source
			}
		}
		for _, bytes := range inherited {
			limit += bytes
		}
	}
	if limit == 0 {
		return
	}
	var total int64
	stored := r.storedBy(parts[0].family, sources)
	for _, g := range e.groups {
		room[g.index] = min(room[g.index], max(stored[g.index]-g.shared, 0))
		total += room[g.index]
	}
	e.footprint = footprint{}
	for i := range e.groups {
		g := &e.groups[i]
		g.shared += portion(min(limit, total), room[g.index], total)
		g.unshared = max(g.unshared, g.shared)
		e.add(g.footprint)
	}
}

// own returns the bytes that an image adds to a disk that has its relatives. Logged snapshots move
// after the newer ones, which lack all that they are charged for.
func (img image) own() int64 {
	if img.detail.GetLogged() {
		return img.detail.GetCharged()
	}
	return img.detail.GetExclusive()
}

// separated returns the parts of logged snapshots that move without the next newer state of their source.
func (r *round) separated(parts []part, from *disk) (found []part) {
	logged := func(p part) bool { return p.Snapshot && r.image(p.volume, p.sizeReporter(from)).detail.GetLogged() }
	if !slices.ContainsFunc(parts, logged) {
		return nil
	}
	moving, successors := map[*volume][]part{}, parts[0].family.successors()
	maps.Insert(moving, byVolume(parts))
	for _, p := range parts {
		next := moving[successors[p.volume]]
		if logged(p) && (len(next) != 1 || !slices.Equal(next[0].groups, p.groups)) {
			_, alone := groupsOf(next).divide(p)
			found = append(found, alone...)
		}
	}
	return found
}

// successors maps each snapshot to the next one of its source, and the newest to that source.
func (f *family) successors() map[*volume]*volume {
	place := func(v *volume) (source string, moment int64) {
		if v.Snapshot {
			return v.Source.GetVolumeId(), v.Source.GetTakenAt()
		}
		return v.Id, math.MaxInt64
	}
	next, latest := map[*volume]*volume{}, map[string]*volume{}
	for _, v := range slices.SortedStableFunc(slices.Values(f.volumes), func(a, b *volume) int {
		_, x := place(a)
		_, y := place(b)
		return cmp.Compare(y, x)
	}) {
		source, _ := place(v)
		next[v], latest[source] = latest[source], v
	}
	return next
}

// storedBy returns the bytes that a family has in some extent groups, each on one disk.
func (r *round) storedBy(f *family, disks map[uint32]*disk) map[uint32]int64 {
	byDisk, stored := map[*disk][]uint32{}, map[uint32]int64{}
	for group, d := range disks {
		byDisk[d] = append(byDisk[d], group)
	}
	for d, groups := range byDisk {
		for _, v := range f.volumes {
			if img := r.image(v, d); img.groups > 0 {
				for _, group := range groups {
					stored[group] += img.footprint(group, r.span(v, group)).shared
				}
			}
		}
	}
	return stored
}
