package metadata

import (
	"iter"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Check compares the index with the volumes after every command of the other tests.
func TestSearchesForWorkVisitOnlyBusyVolumes(t *testing.T) {
	s := prepared(t)
	s.must(create("v1", "v1", 1<<30))
	s.open("v1")
	v := *s.View()
	v.volumes = nil // a visit would panic
	found := v.busy.Len()
	for range v.Moves() {
		found++
	}
	for range v.Unsettled() {
		found++
	}
	for _, search := range []iter.Seq[*metapb.Volume]{v.Pending(), v.Reverting(), v.Loading(), v.Degraded(), v.Preallocated()} {
		found += len(slices.Collect(search))
	}
	if found != 0 {
		t.Errorf("an idle state has %d pieces of work", found)
	}
}
