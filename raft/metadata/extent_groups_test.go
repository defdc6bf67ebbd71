package metadata

import (
	"maps"
	"testing"

	"pgregory.net/rapid"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestRunsAreCountedPerDisk(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		versions := []*extentGroups{newExtentGroups()}
		for range 30 {
			s, index := rapid.SampledFrom(versions).Draw(t, "version"), block.GroupIndex(rapid.IntRange(0, 3).Draw(t, "run"))
			var r replicas
			if copy(r[:], rapid.SliceOfNDistinct(rapid.SampledFrom([]diskNumber{1, 2, 3, 4}), 0, 3, rapid.ID).Draw(t, "disks")) == 0 {
				versions = append(versions, s.Delete(index))
			} else {
				versions = append(versions, s.Set(index, r))
			}
		}
		for _, s := range versions {
			want := map[diskNumber]int{}
			for r := range values(s) {
				for _, on := range r {
					want[on]++
				}
			}
			if delete(want, 0); !maps.Equal(s.perDisk, want) || !maps.Equal(extentGroupsOf(s.SortedMap).perDisk, want) {
				t.Fatalf("the counts are %v, want %v", s.perDisk, want)
			}
		}
	})
}
