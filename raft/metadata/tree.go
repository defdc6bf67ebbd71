package metadata

import (
	"cmp"
	"iter"
	"slices"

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

// reindex brings a volume's entries in the indexes from its old state to its present one. For a new
// volume the two are the same, and for a removed one now is nil.
func (d *draft) reindex(old, now *volume) {
	d.busy = refile(d.busy, old, now, func(v *volume) (block.VolumeID, *volume, bool) { return v.id, v, v.busy() })
	d.preallocated = refile(d.preallocated, old, now, func(v *volume) (block.VolumeID, *metapb.Volume, bool) {
		return v.id, v.Volume, v.Preallocated() && !v.deleted()
	})
	d.deleted = refile(d.deleted, old, now, func(v *volume) (deletion, *metapb.Volume, bool) {
		return deletion{v.Deletion.GetDeletedAt(), v.id}, v.Volume, v.deleted()
	})
	d.claimants = refile(d.claimants, old, now, func(v *volume) (claimant, struct{}, bool) {
		return claimant{v.Claim.Text(), v.id}, struct{}{}, v.Claim != nil
	})
	d.descents = refile(d.descents, old, now, func(v *volume) (descent, struct{}, bool) {
		key, ok := v.descent()
		return key, struct{}{}, ok
	})
	d.groups = refile(d.groups, old, now, func(v *volume) (string, block.VolumeID, bool) {
		return groupPrefix(v.group().GetName()) + v.Id, v.id, v.group() != nil
	})
}

// refile is reindex for one index. entry returns a volume's key and value, and whether it is listed.
func refile[K, V comparable](index *immutable.SortedMap[K, V], old, now *volume, entry func(*volume) (K, V, bool)) *immutable.SortedMap[K, V] {
	oldKey, _, _ := entry(old) // it may be listed all the same, if the command has modified it since
	if now == nil {
		return index.Delete(oldKey)
	}
	key, value, listed := entry(now)
	if !listed || key != oldKey {
		index = index.Delete(oldKey)
	}
	if stored, ok := index.Get(key); listed && (!ok || stored != value) {
		index = index.Set(key, value)
	}
	return index
}

// busy reports whether a volume is in one of the states that the leader's loops look for.
// It must depend on nothing but the volume, because only store updates the index.
func (v *volume) busy() bool {
	return v.move != nil || v.Share != nil || v.pending() || v.Loading() || v.Filling() || v.Integrity.GetRunning() != nil || v.awaitsWriteThrough() ||
		v.awaitsClaim() || slices.ContainsFunc(v.records, func(m *metapb.Replica) bool { return isOut(m) || m.MovedGeneration > 0 })
}
