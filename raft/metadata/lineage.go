package metadata

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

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
