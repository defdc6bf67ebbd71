package metadata

import (
	"cmp"
	"math"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// descent is an entry of the family index: a live snapshot or clone, under its ancestor.
type descent struct{ ancestor, volume block.VolumeID }

// descent returns a volume's entry; ok is false if it has no source. The ancestor is the first
// volume of the family or, if the volume was created by 0.1.0, its source. It may have
// been deleted.
func (v *volume) descent() (_ descent, ok bool) {
	if v.Source == nil {
		return descent{}, false
	}
	ancestor, err := parseVolume(cmp.Or(v.Family, v.Source.VolumeId))
	return descent{ancestor, v.id}, err == nil
}

// leaveFamily records the family in the older clones that are linked to it only through a volume
// which is being deleted.
func (d *draft) leaveFamily(v *volume) {
	if _, ok := v.descent(); !ok || !d.rules.plansMoves() {
		return
	}
	for _, clone := range d.indexedUnder(v.id) {
		next := clone.changed()
		next.Family = d.family(v).String()
		d.store(next)
	}
}

func (v *View) indexedUnder(ancestor block.VolumeID) (list []*volume) {
	it := v.descents.Iterator()
	for it.Seek(descent{ancestor: ancestor}); !it.Done(); {
		entry, _, _ := it.Next()
		if entry.ancestor != ancestor {
			break
		}
		vol, _ := v.volumes.Get(entry.volume)
		list = append(list, vol)
	}
	return list
}

// Family identifies the volumes that may share blocks with this one: it returns the id of the
// volume that their chains of sources began with, which may have been deleted. For a volume that
// has no source or is not live, it returns id.
func (v *View) Family(id block.VolumeID) block.VolumeID {
	if vol, ok := v.volumes.Get(id); ok {
		return v.family(vol)
	}
	return id
}

// family returns the zero id if the ancestors form a cycle, which Check refuses.
func (v *View) family(vol *volume) block.VolumeID {
	for range v.volumes.Len() {
		entry, ok := vol.descent()
		if !ok {
			return vol.id
		}
		if vol, ok = v.volumes.Get(entry.ancestor); !ok {
			return entry.ancestor
		}
	}
	return block.VolumeID{}
}

// wholeFamily returns the live volumes of a volume's family, including itself and pending ones.
func (v *View) wholeFamily(vol *volume) []*volume {
	id := v.family(vol)
	all := v.indexedUnder(id)
	for i := 0; i < len(all); i++ {
		all = append(all, v.indexedUnder(all[i].id)...)
	}
	if first, ok := v.volumes.Get(id); ok {
		all = append(all, first)
	}
	return all
}

// snapshotsOf returns a volume's snapshots and theirs, including pending ones.
func (v *View) snapshotsOf(vol *volume) []*volume {
	bySource := map[string][]*volume{}
	for _, o := range v.wholeFamily(vol) {
		if o.Snapshot && o.id != vol.id {
			bySource[o.Source.VolumeId] = append(bySource[o.Source.VolumeId], o)
		}
	}
	all := bySource[vol.Id]
	for i := 0; i < len(all); i++ {
		all = append(all, bySource[all[i].Id]...)
	}
	return all
}

// Relatives returns the other volumes of a volume's family, except pending ones. Those most likely
// to have the same data come first: its source, its snapshots and clones, and the other snapshots
// of the same volume, each by how near they are in time. It takes time in proportion to the family.
func (v *View) Relatives(id block.VolumeID) []block.VolumeID {
	vol, ok := v.volumes.Get(id)
	if !ok {
		return nil
	}
	// The family in the order of its history, which ends with the volume that is still written to.
	moment := func(o *volume) int64 {
		if o.Id == vol.line() {
			return math.MaxInt64
		}
		return o.takenAt()
	}
	history := v.wholeFamily(vol)
	slices.SortStableFunc(history, func(a, b *volume) int { return cmp.Compare(moment(a), moment(b)) })

	var near, far []block.VolumeID
	own := slices.Index(history, vol)
	for distance := 1; distance < len(history); distance++ {
		for _, i := range []int{own - distance, own + distance} {
			switch {
			case i < 0 || i >= len(history) || history[i].pending():
			case history[i].adjoins(vol):
				near = append(near, history[i].id)
			default:
				far = append(far, history[i].id)
			}
		}
	}
	return append(near, far...)
}

// line returns the id of the volume whose history this one is a state of.
func (v *volume) line() string {
	if v.Snapshot {
		return v.Source.VolumeId
	}
	return v.Id
}

// adjoins reports whether two volumes are states of one history, or one is the other's source.
func (v *volume) adjoins(o *volume) bool {
	return v.line() == o.line() || v.Source.GetVolumeId() == o.Id || o.Source.GetVolumeId() == v.Id
}

// Lineage returns a snapshot's place among the snapshots of its source, and the later ones, the
// earliest first. A snapshot of a snapshot ranks just before that one, whose content it has, and starts
// a line of its own once that is deleted. Both results are zero for any other volume.
// It takes time in proportion to the family.
func (v *View) Lineage(id block.VolumeID) (l block.Lineage, newer []block.VolumeID) {
	vol := v.lookup(id)
	if !vol.GetSnapshot() {
		return l, nil
	}
	if original := v.lookupText(vol.line()); original.GetSnapshot() {
		l, newer = v.Lineage(original.id)
		return l, slices.Insert(newer, 0, original.id)
	}
	line := slices.DeleteFunc(v.wholeFamily(vol), func(o *volume) bool { return !o.Snapshot || o.line() != vol.line() })
	slices.SortStableFunc(line, func(a, b *volume) int { return cmp.Compare(a.takenAt(), b.takenAt()) })
	own := slices.Index(line, vol)
	for _, o := range slices.Backward(line[:own]) {
		l.Older = append(l.Older, o.id)
	}
	for _, o := range line[own+1:] {
		newer = append(newer, o.id)
	}
	l.Source, _ = parseVolume(vol.line())
	return l, newer
}

// takenAt returns the moment whose content a volume started with, in Unix nanoseconds.
func (v *volume) takenAt() int64 { return cmp.Or(v.Source.GetTakenAt(), v.CreatedAt) }
