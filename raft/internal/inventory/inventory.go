// Package inventory decides what the disks prove about the volumes that a quorum recovery keeps
// closed. It is pure; raft/metadata/RECOVERY.md describes its rules.
package inventory

import (
	"cmp"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Image is what one disk has of one volume.
type Image struct {
	block.Evidence
	Name    string
	Sealed  block.Generation
	Size    int64
	Written []uint32 // extent groups that may have data, ascending
	Absent  []uint32 // extent groups that its record places here and that it lacks, ascending
}

// Listing is the complete inventory of one disk, except for open and deleted volumes.
type Listing map[block.VolumeID]*Image

// Inventory has the listing of each inventoried disk.
type Inventory map[block.DiskID]Listing

// Add adds an image that a server reported. A record that cannot be decoded counts as none.
func (l Listing) Add(disk block.DiskID, found *metapb.FoundImage) error {
	id, err := metapb.ParseVolumeID("volume id", found.GetVolumeId())
	if err != nil {
		return err
	}
	img := &Image{
		Evidence: block.Evidence{Disk: disk, Content: block.Generation(found.Content), Stamp: block.Stamp(found.Stamp)},
		Name:     found.Name, Sealed: block.Generation(found.Sealed), Size: found.Size, Written: found.Written, Absent: found.Absent,
	}
	if layout, err := block.DecodeLayout(found.Layout); err == nil && layout.Volume == id {
		img.Layout, img.Current = layout, found.Current
	}
	l[id] = img
	return nil
}

// images returns a volume's images, those with the newest content first.
func (inv Inventory) images(id block.VolumeID) (list []*Image) {
	for _, listing := range inv {
		if img := listing[id]; img != nil {
			list = append(list, img)
		}
	}
	slices.SortFunc(list, func(a, b *Image) int {
		return cmp.Or(cmp.Compare(b.Content, a.Content), cmp.Compare(b.Stamp, a.Stamp), b.Layout.Compare(a.Layout), a.Disk.Compare(b.Disk.UUID))
	})
	return list
}

// newest returns the newest record among some images, or nil.
func newest(images []*Image) (l *block.Layout) {
	for _, img := range images {
		if img.Layout.Compare(l) > 0 {
			l = img.Layout
		}
	}
	return l
}

// Stranger is a volume that has images, but that the metadata neither lists nor has deleted.
type Stranger struct {
	Stray *metapb.StrayVolume
	Adopt *metapb.RecoveryCommand // nil if no image has a record
}

// Strangers returns the volumes that only the disks know, by id.
func (inv Inventory) Strangers(v *metadata.View) (list []Stranger) {
	unknown := map[block.VolumeID]bool{}
	for _, listing := range inv {
		for id := range listing {
			if _, deleted := v.Tombstone(id); !deleted && v.Volume(id) == nil {
				unknown[id] = true
			}
		}
	}
	for _, id := range slices.SortedFunc(maps.Keys(unknown), func(a, b block.VolumeID) int { return a.Compare(b.UUID) }) {
		images := inv.images(id)
		s := Stranger{Stray: &metapb.StrayVolume{Id: id.String(), Name: images[0].Name}}
		for _, img := range images {
			s.Stray.Disks = append(s.Stray.Disks, img.Disk.String())
		}
		if l := newest(images); l != nil {
			s.Adopt = &metapb.RecoveryCommand{VolumeId: id.String(), Step: &metapb.RecoveryCommand_Adopt_{
				Adopt: &metapb.RecoveryCommand_Adopt{Description: []byte(l.Description), Size: l.Size},
			}}
		}
		list = append(list, s)
	}
	return list
}

func has(groups []uint32, index block.GroupIndex) bool {
	_, found := slices.BinarySearch(groups, uint32(index))
	return found
}

func sortedDisks(set map[block.DiskID]bool) []block.DiskID {
	return slices.SortedFunc(maps.Keys(set), func(a, b block.DiskID) int { return a.Compare(b.UUID) })
}

// maxRanges bounds the unproven ranges that are reported for one volume.
const maxRanges = 32

// Assessment is what an inventory shows about a closed volume.
type Assessment struct {
	*metapb.ClosedVolume // without problem and remedy
	// Open is the command that opens the volume with the best replicas in the inventory. Unless the
	// state is PROVEN, it needs an operator's consent. It is nil if NoReplica is set.
	Open *metapb.RecoveryCommand
	// Recorded means that the assessment rests on a layout record, not on the stale metadata.
	Recorded bool
}

// assessor holds the facts about one volume.
type assessor struct {
	view     *metadata.View
	volume   *metapb.Volume
	replicas []*metapb.Replica // of the stale metadata
	listed   func(block.DiskID) bool
	all      []*Image // newest content first
	usable   []*Image // the same, without those that a revert has discarded
	byDisk   map[block.DiskID]*Image
	newest   *block.Layout // the newest record; may be nil
	base     *block.Layout // the same if it has extent groups, otherwise the stale metadata
	proof    block.Proof   // zero unless base is a record
	later    block.Layout  // the stale metadata, if it is newer than the record in base; otherwise empty
	trusted  bool          // base is the stale metadata, and no primary has run since
	groups   []group
}

// Assess evaluates a closed volume. It treats the discarded disks as if they were not inventoried.
func (inv Inventory) Assess(v *metadata.View, id block.VolumeID, discard ...block.DiskID) Assessment {
	a := &assessor{view: v, volume: v.Volume(id), replicas: v.ReplicaRecords(id), byDisk: map[block.DiskID]*Image{}}
	a.listed = func(d block.DiskID) bool { return inv[d] != nil && !slices.Contains(discard, d) }
	a.all = slices.DeleteFunc(inv.images(id), func(img *Image) bool { return !a.listed(img.Disk) })
	a.chooseBase(id)
	a.chooseSources()

	result := Assessment{Recorded: a.recorded(), ClosedVolume: &metapb.ClosedVolume{
		Id: a.volume.Id, Name: a.volume.Name, Version: a.volume.Version, Size: a.size(),
	}}
	for _, d := range a.missing() {
		result.MissingDisks = append(result.MissingDisks, d.String())
	}
	a.listUnproven(result.ClosedVolume)
	result.State = a.state(result.ClosedVolume)
	if result.NoReplica = result.State == metapb.ClosedVolume_GONE; !result.NoReplica {
		result.Open = &metapb.RecoveryCommand{VolumeId: a.volume.Id, Step: &metapb.RecoveryCommand_Open_{Open: a.open(result.ClosedVolume)}}
	} else if len(result.MissingDisks) > 0 { // they may have all of it
		result.State = metapb.ClosedVolume_WAITING
	}
	return result
}

func (a *assessor) recorded() bool { return a.proof.Layout != nil }

// chooseBase decides whether the newest record or the stale metadata says where the data is.
func (a *assessor) chooseBase(id block.VolumeID) {
	reverted := a.volume.Revert.GetGeneration()
	if l := newest(a.all); l != nil {
		described, _ := metapb.ParseDescription(id, l.Description) // nil if there is none
		reverted = max(reverted, described.GetRevert().GetGeneration())
	}
	var evidence []block.Evidence
	for _, img := range a.all {
		if uint64(img.Content) >= reverted {
			a.usable, a.byDisk[img.Disk], evidence = append(a.usable, img), img, append(evidence, img.Evidence)
		}
	}
	if a.newest = newest(a.usable); a.newest != nil && len(a.newest.ExtentGroups) > 0 {
		a.base, a.proof = a.newest, block.Prove(evidence)
		if a.compareWithMetadata(a.newest) < 0 {
			a.later = *staleLayout(a.view, id)
		}
		return
	}
	a.base = staleLayout(a.view, id)
	r := a.volume.Recovery
	a.trusted = r.Recorded && !r.Unfinished && a.newest == nil &&
		!slices.ContainsFunc(a.usable, func(img *Image) bool { return uint64(img.Sealed) > r.Generation })
}

// compareWithMetadata returns a positive number if a record is newer than the stale metadata.
func (a *assessor) compareWithMetadata(l *block.Layout) int {
	r := a.volume.Recovery
	return cmp.Or(cmp.Compare(uint64(l.Generation), r.Generation), cmp.Compare(uint64(l.Version), r.Version))
}

// staleLayout returns the replicas and extent groups that the metadata has.
func staleLayout(v *metadata.View, id block.VolumeID) *block.Layout {
	l := &block.Layout{}
	for _, m := range v.ReplicaRecords(id) {
		l.Replicas = append(l.Replicas, block.LayoutReplica{
			Disk: query.DiskID(m.DiskId), In: m.State == metapb.Replica_IN, Admitted: block.Generation(m.AdmittedGeneration),
		})
	}
	for group := range v.ExtentGroups(id) {
		r := block.LayoutGroup{Index: block.GroupIndex(group.Index)}
		for _, d := range group.Disks {
			r.Disks = append(r.Disks, query.DiskID(d))
		}
		l.ExtentGroups = append(l.ExtentGroups, r)
	}
	return l
}

// size is the largest known, because a volume never shrinks.
func (a *assessor) size() int64 {
	size := max(a.volume.Size, a.base.Size)
	for _, img := range a.all {
		size = max(size, img.Size)
	}
	return size
}

// missing returns the disks that may hold the volume and are not inventoried. A volume without
// known data may have been written on any disk.
func (a *assessor) missing() []block.DiskID {
	disks := map[block.DiskID]bool{}
	for _, r := range slices.Concat(a.base.ExtentGroups, a.later.ExtentGroups) {
		for _, d := range r.Disks {
			disks[d] = true
		}
	}
	if !a.base.Target.Disk.IsZero() {
		disks[a.base.Target.Disk] = true
	}
	if len(a.base.ExtentGroups) == 0 {
		for _, d := range a.view.Disks() {
			if !d.Removed {
				disks[query.DiskID(d.Id)] = true
			}
		}
	}
	return slices.DeleteFunc(sortedDisks(disks), a.listed)
}

// listUnproven adds the ranges that are not proven, joining neighbours with the same fate.
func (a *assessor) listUnproven(c *metapb.ClosedVolume) {
	size := a.view.Geometry().GroupSize()
	for _, g := range a.groups {
		if g.fate == metapb.DoubtfulRange_FATE_UNSPECIFIED {
			continue
		}
		offset := int64(g.index) * size
		length := max(0, min(size, c.Size-offset))
		c.DoubtfulBytes += length
		switch n := len(c.Ranges); {
		case n > 0 && c.Ranges[n-1].Fate == g.fate && c.Ranges[n-1].Offset+c.Ranges[n-1].Length == offset:
			c.Ranges[n-1].Length += length
		case n < maxRanges:
			c.Ranges = append(c.Ranges, &metapb.DoubtfulRange{Offset: offset, Length: length, Fate: g.fate})
		}
	}
}

func (a *assessor) state(c *metapb.ClosedVolume) metapb.ClosedVolume_State {
	r := a.volume.Recovery
	hasData := slices.ContainsFunc(a.groups, func(g group) bool { return len(g.sources) > 0 })
	switch {
	case !hasData && r.Unfinished && a.volume.Revert != nil:
		return metapb.ClosedVolume_REVERTING
	case !hasData && (len(a.groups) > 0 || r.Unfinished || r.Version == 0):
		return metapb.ClosedVolume_GONE
	case !hasData:
		return metapb.ClosedVolume_BLANK
	case len(c.MissingDisks) > 0:
		return metapb.ClosedVolume_WAITING
	case len(c.Ranges) == 0:
		return metapb.ClosedVolume_PROVEN
	case a.recorded():
		return metapb.ClosedVolume_UNPROVEN
	}
	return metapb.ClosedVolume_UNRECORDED
}

// open builds the command for an assessed volume.
func (a *assessor) open(c *metapb.ClosedVolume) *metapb.RecoveryCommand_Open {
	o := &metapb.RecoveryCommand_Open{Version: c.Version, Size: c.Size, Accepted: c.State != metapb.ClosedVolume_PROVEN, LostDisks: c.MissingDisks}
	for _, img := range a.all {
		o.Sealed = max(o.Sealed, uint64(img.Sealed))
	}
	if l := a.newest; l != nil {
		o.Sealed = max(o.Sealed, uint64(l.Generation))
		if a.compareWithMetadata(l) > 0 {
			o.Description = []byte(l.Description)
		}
	}
	o.Replicas, o.Placements = a.place(len(c.Ranges) > 0)
	return o
}
