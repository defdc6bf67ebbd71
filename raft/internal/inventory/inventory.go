// Package inventory decides what the disks prove about the volumes that a quorum recovery keeps
// closed. It is pure; raft/metadata/RECOVERY.md describes its rules.
package inventory

import (
	"cmp"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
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
