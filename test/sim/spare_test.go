package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// Scattered writes, for which replicas mark whole extents and keep the unused bits as spare ones.

const scatteredRegions = 3 * block.ExtentsPerGroup

// scatterWrites writes three separate regions in each extent of the first extent group.
func (s *sim) scatterWrites(d *device) (calls []*call) {
	s.t.Helper()
	for n := range int64(scatteredRegions) {
		extent, region := n%block.ExtentsPerGroup, n/block.ExtentsPerGroup*20
		k := write(extent*geometry.ExtentSize+region*geometry.RegionSize(), blockSize)
		s.do(d, k)
		calls = append(calls, k)
	}
	s.do(d, flush())
	return calls
}

func TestResyncComparesOnlyMissedRegions(t *testing.T) {
	for name, c := range map[string]struct {
		meanwhile func(*sim)
		compared  int
	}{
		"at once":                 {func(*sim) {}, scatteredRegions},
		"after a handover":        {func(s *sim) { s.server.find(s.id).handOver(); s.run(time.Second) }, scatteredRegions},
		"after a later power cut": {func(s *sim) { s.run(time.Minute); s.powerCut() }, scatteredRegions},
		"after a power cut":       {(*sim).powerCut, scatteredRegions + filledSize/blockSize - 1}, // all but holes
	} {
		for _, unchecked := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, unchecked %t", name, unchecked), func(t *testing.T) {
				s, dev := filled(t, 1, setup{replicas: 3, unchecked: unchecked})
				out := s.on(2)
				out.host.server.kill()
				missed := s.scatterWrites(dev)
				s.leaves(out)
				c.meanwhile(s)
				s.do(dev, read(0, blockSize))
				if n := s.rejoins(out); n != c.compared {
					t.Errorf("the resync compared %d regions, want %d", n, c.compared)
				}
				s.same()
				for _, k := range missed {
					s.shows(dev, k)
				}
			})
		}
	}
}

// TestScatteredRandom is TestRandom with writes all over the volume.
func TestScatteredRandom(t *testing.T) {
	eachSeed(t, fixedRuns/4, func(t *testing.T, seed uint64) {
		randomRunWith(t, seed, *replicasFlag, func(o *owner, _ time.Duration) {
			for range 200 {
				o.hot = append(o.hot, o.rand.Int64N(o.size/blockSize)*blockSize)
			}
		})
	})
}
