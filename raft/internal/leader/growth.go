package leader

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// uncommittedFor is how long a first placement counts if its primary does not commit it.
const uncommittedFor = time.Minute

// Growth is the leader's estimate of the space that replicas will yet take on each disk. See
// "Placing data" in DESIGN.md.
type Growth struct {
	Env
	lull Lull // used only by Round

	mu     sync.Mutex
	byDisk map[string]int64                  // the last scan plus recent; replaced, never modified
	recent map[block.VolumeID]firstPlacement // that no scan has seen yet
}

type firstPlacement struct {
	byDisk map[string]int64
	at     time.Time
}

// Current returns the bytes by disk id. The caller must not change the map.
func (g *Growth) Current() map[string]int64 {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.byDisk
}

// PlaceFirst chooses a volume's first replica set, and counts it before the next one is chosen.
func (g *Growth) PlaceFirst(v *metadata.View, topology placement.Cluster, q placement.Request) ([]*metapb.ExtentGroup, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	q.Growth = make(map[string]int64, len(g.byDisk))
	for disk, bytes := range g.byDisk {
		q.Growth[disk] = bytes - g.recent[q.Volume].byDisk[disk] // a retry replaces its earlier placement
	}
	groups, err := topology.Place(q)
	if err != nil {
		return nil, err
	}
	first := firstPlacement{byDisk: map[string]int64{}, at: time.Now()}
	for _, disk := range groups[0].GetDisks() {
		first.byDisk[disk] = placement.ExpectedGrowth(q.Size, query.Disk(v, disk))
		q.Growth[disk] += first.byDisk[disk]
	}
	if g.recent == nil {
		g.recent = map[block.VolumeID]firstPlacement{}
	}
	g.byDisk, g.recent[q.Volume] = q.Growth, first
	return groups, nil
}

// Round refreshes the estimate, and returns the pause before the next round. Rounds must not
// overlap.
func (g *Growth) Round(_ context.Context, term uint64) time.Duration {
	began, v := time.Now(), g.View()
	g.mu.Lock()
	if len(g.recent) > 0 {
		g.lull.End()
	}
	g.mu.Unlock()
	if g.lull.Lasts(g.Clock(), term, v.Index(), g.Nodes.Usage.Revision()) {
		return MaintainEvery
	}
	byDisk := expectedGrowth(v, g.Nodes.Usage.Used)

	g.mu.Lock()
	defer g.mu.Unlock()
	maps.DeleteFunc(g.recent, func(id block.VolumeID, first firstPlacement) bool {
		_, deleted := v.Tombstone(id)
		return deleted || v.ExtentGroupCount(id) > 0 || time.Since(first.at) > uncommittedFor
	})
	for _, first := range g.recent {
		for disk, bytes := range first.byDisk {
			byDisk[disk] += bytes
		}
	}
	g.byDisk = byDisk
	return max(MaintainEvery, idleRestFactor*time.Since(began))
}

// expectedGrowth divides each writable volume's size among its disks like its allocated extent
// groups, and sums by disk what is not written yet.
func expectedGrowth(v *metadata.View, used func(volume, disk string) int64) map[string]int64 {
	byDisk, shares := map[string]int64{}, map[string]int64{}
	for l := range v.Layouts() {
		if l.Volume.GetSnapshot() {
			continue
		}
		clear(shares)
		perGroup := l.Volume.GetWantedSize() / int64(v.ExtentGroupCount(l.ID))
		for _, set := range l.Sets {
			for _, disk := range set.Disks {
				shares[disk] += perGroup * int64(len(set.ExtentGroups))
			}
		}
		for disk, share := range shares {
			byDisk[disk] += placement.ExpectedGrowth(share-used(l.Volume.GetId(), disk), query.Disk(v, disk))
		}
	}
	return byDisk
}
