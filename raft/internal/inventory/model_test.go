package inventory

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// history is what happens to a volume after its metadata was saved. The content of an extent group
// is the number of writes to it.
type history struct {
	*rand.Rand
	generation block.Generation
	serial     uint64
	in         map[block.DiskID]bool
	groups     [][]block.DiskID // by index
	writes     []int
	content    map[block.DiskID]map[uint32]int
	images     map[block.DiskID]*Image
}

func (h *history) holds(d block.DiskID) bool {
	return slices.ContainsFunc(h.groups, func(r []block.DiskID) bool { return slices.Contains(r, d) })
}

// step changes the layout, then stores it and writes on the in-sync replicas.
func (h *history) step() {
	d := disk(1 + h.IntN(diskCount))
	index := h.IntN(len(h.groups))
	group := h.groups[index]
	switch h.IntN(5) {
	case 0:
		h.generation++
	case 1: // mark out, unless it is the last
		h.in[d] = h.in[d] && slices.ContainsFunc(h.groups, func(r []block.DiskID) bool {
			return slices.Contains(r, d) && !slices.ContainsFunc(r, func(o block.DiskID) bool { return o != d && h.in[o] })
		})
	case 2: // resync
		h.in[d] = true
	case 3: // move; an unreachable source keeps its data
		if !slices.Contains(group, d) && (h.in[d] || !h.holds(d)) {
			h.in[d], group[h.IntN(len(group))] = true, d
		}
	case 4: // allocate, and grow
		if o := disk(1 + h.IntN(diskCount)); o != d && (h.in[d] || !h.holds(d)) {
			h.in[d], h.groups, h.writes = true, append(h.groups, []block.DiskID{d, o}), append(h.writes, 1)
		}
	}
	h.writes[index]++
	h.store()
}

func (h *history) store() {
	h.serial++
	l := &block.Layout{Volume: volumeID, Generation: h.generation, Serial: h.serial, Version: block.Version(3 + h.serial), Size: int64(max(4, len(h.groups))) * groupSize}
	for index, r := range h.groups {
		l.ExtentGroups = append(l.ExtentGroups, block.LayoutGroup{Index: block.GroupIndex(index), Disks: slices.Clone(r)})
	}
	for n := 1; n <= diskCount; n++ {
		d := disk(n)
		l.Replicas = append(l.Replicas, block.LayoutReplica{Disk: d, In: h.in[d], Admitted: 1})
		if !h.in[d] {
			continue
		}
		h.content[d] = map[uint32]int{}
		for _, index := range l.ExtentGroupsOn(d) {
			h.content[d][uint32(index)] = h.writes[index]
		}
		h.images[d] = &Image{
			Evidence: block.Evidence{Disk: d, Layout: l, Current: true, Content: h.generation},
			Sealed:   h.generation, Size: l.Size, Written: slices.Sorted(maps.Keys(h.content[d])),
		}
	}
}

// After any history and the loss of any disks, a volume either opens with every write, or needs an
// operator. Its in-sync replicas never differ, and a range without a warning has all its writes.
func TestRandomHistories(t *testing.T) {
	states := map[metapb.ClosedVolume_State]int{}
	for seed := range uint64(300) {
		h := &history{
			Rand: rand.New(rand.NewPCG(seed, 0)), generation: 1, groups: [][]block.DiskID{disks(1, 2, 3)}, writes: []int{1},
			in:      map[block.DiskID]bool{disk(1): true, disk(2): true, disk(3): true},
			content: map[block.DiskID]map[uint32]int{}, images: map[block.DiskID]*Image{},
		}
		h.store()
		for range h.IntN(30) {
			h.step()
		}
		var missing []block.DiskID
		for range h.IntN(4) {
			missing = append(missing, disk(1+h.IntN(diskCount)))
		}
		c := newCluster(t, metadata.Level)
		c.allocate()
		c.recover()
		a := inventoryOf(slices.Collect(maps.Values(h.images)), missing...).Assess(c.state.View(), volumeID)
		states[a.State]++
		if missing == nil && a.State != metapb.ClosedVolume_PROVEN {
			t.Fatalf("seed %d: with all disks, the volume is %v", seed, a.ClosedVolume)
		}
		if a.Open != nil {
			c.commit(a.Open)
			h.check(t, seed, c, a)
		}
	}
	if states[metapb.ClosedVolume_PROVEN] < 50 || states[metapb.ClosedVolume_WAITING] < 50 {
		t.Errorf("the histories ended in %v", states)
	}
}

func (h *history) check(t *testing.T, seed uint64, c *cluster, a Assessment) {
	for index, want := range h.writes {
		offset, sources := int64(index)*groupSize, c.sources(block.GroupIndex(index))
		named := slices.ContainsFunc(a.Ranges, func(r *metapb.DoubtfulRange) bool { return r.Offset <= offset && offset < r.Offset+r.Length })
		if len(sources) == 0 && len(a.Ranges) == 0 {
			t.Fatalf("seed %d: extent group %d vanished without a warning: %v", seed, index, a.ClosedVolume)
		}
		for _, d := range sources {
			got := h.content[d][uint32(index)]
			if got != h.content[sources[0]][uint32(index)] || got != want && !named {
				t.Fatalf("seed %d: disk %s has %d of the %d writes to extent group %d, and is in sync: %v", seed, d, got, want, index, a.ClosedVolume)
			}
		}
	}
	for _, m := range c.state.View().ReplicaRecords(volumeID) {
		if len(a.Ranges) > 0 && m.State == metapb.Replica_OUT && m.AdmittedGeneration <= uint64(h.generation) {
			t.Fatalf("seed %d: after a loss, disk %s would be resynced by its dirty bits alone", seed, m.DiskId)
		}
	}
}
