package metadata

import (
	"cmp"
	"iter"

	"github.com/benbjohnson/immutable"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// The orders of the trees.
type (
	byString      struct{}
	byExtentGroup struct{}
	byDisk        struct{}
	byVolume      struct{}
	byClaimant    struct{}
	byDescent     struct{}
	byDeletion    struct{}
	byTypedRack   struct{}
)

func (byString) Compare(a, b string) int                { return cmp.Compare(a, b) }
func (byExtentGroup) Compare(a, b block.GroupIndex) int { return cmp.Compare(a, b) }
func (byDisk) Compare(a, b block.DiskID) int            { return a.Compare(b.UUID) }
func (byVolume) Compare(a, b block.VolumeID) int        { return a.Compare(b.UUID) }

func (byClaimant) Compare(a, b claimant) int {
	return cmp.Or(cmp.Compare(a.claim, b.claim), a.volume.Compare(b.volume.UUID))
}

func (byDescent) Compare(a, b descent) int {
	return cmp.Or(a.ancestor.Compare(b.ancestor.UUID), a.volume.Compare(b.volume.UUID))
}

func (byDeletion) Compare(a, b deletion) int {
	return cmp.Or(cmp.Compare(a.at, b.at), a.volume.Compare(b.volume.UUID))
}

func (byTypedRack) Compare(a, b typedRack) int {
	return cmp.Or(cmp.Compare(a.diskType, b.diskType), cmp.Compare(a.rack, b.rack))
}

func emptyView() *View {
	return &View{
		nodes:        immutable.NewSortedMap[string, *metapb.Node](byString{}),
		disks:        immutable.NewSortedMap[block.DiskID, disk](byDisk{}),
		volumes:      immutable.NewSortedMap[block.VolumeID, *volume](byVolume{}),
		names:        immutable.NewSortedMap[string, block.VolumeID](byString{}),
		busy:         immutable.NewSortedMap[block.VolumeID, *volume](byVolume{}),
		preallocated: immutable.NewSortedMap[block.VolumeID, *metapb.Volume](byVolume{}),
		deleted:      immutable.NewSortedMap[deletion, *metapb.Volume](byDeletion{}),
		claimants:    immutable.NewSortedMap[claimant, struct{}](byClaimant{}),
		descents:     immutable.NewSortedMap[descent, struct{}](byDescent{}),
		groups:       immutable.NewSortedMap[string, block.VolumeID](byString{}),
		tombstones:   immutable.NewSortedMap[block.VolumeID, uint64](byVolume{}),
		consumers:    immutable.NewSortedMap[string, *metapb.Consumer](byString{}),
		outages:      immutable.NewSortedMap[string, *metapb.Outage](byString{}),
		level:        firstLevel,
		totals: totals{
			pinned:     immutable.NewSortedMap[string, placement.Demand](byString{}),
			typed:      immutable.NewSortedMap[typedRack, placement.Demand](byTypedRack{}),
			attachedAt: immutable.NewSortedMap[string, int](byString{}),
		},
	}
}

// tree is an immutable.SortedMap, or a type that is built on one.
type tree[K, V any] interface {
	Iterator() *immutable.SortedMapIterator[K, V]
}

// entries are the keys and values of a tree in order.
func entries[K, V any](m tree[K, V]) iter.Seq2[K, V] {
	return func(yield func(K, V) bool) {
		for it := m.Iterator(); !it.Done(); {
			k, v, _ := it.Next()
			if !yield(k, v) {
				return
			}
		}
	}
}

func values[K, V any](m tree[K, V]) iter.Seq[V] {
	return func(yield func(V) bool) {
		for _, v := range entries(m) {
			if !yield(v) {
				return
			}
		}
	}
}
