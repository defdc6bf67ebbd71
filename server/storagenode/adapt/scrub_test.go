package adapt

import (
	"reflect"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// A new primary continues from exactly what the previous one reported.
func TestScrubSurvivesTheMap(t *testing.T) {
	id := block.VolumeID{UUID: block.UUID{1}}
	want := core.Scrub{ID: 1, Offset: 2, Checked: 3, Repaired: 4, Proven: 3, Lost: 5, Conflicts: 6, Damaged: []block.Range{{Offset: 7, Length: 8}}, Partial: true}
	state := &metapb.VolumeIntegrity{Running: ScrubRequest(id, 9, want).Scrub}
	for _, c := range []struct{ checksums, complete, unchecked bool }{{false, false, false}, {true, false, true}, {true, true, false}} {
		state.Complete = c.complete
		m, err := Map(&metapb.VolumeMap{Volume: &metapb.Volume{Id: id.String(), Integrity: state}, Checksums: c.checksums})
		if err != nil || !reflect.DeepEqual(m.Scrub, want) || m.Volume.Checksums != c.checksums || m.Volume.Unchecked != c.unchecked {
			t.Errorf("%+v: got %+v, %v", c, m, err)
		}
	}
	if r := ScrubRequest(id, 9, core.Scrub{Done: true}); !r.Done || r.Generation != 9 || r.VolumeId != id.String() {
		t.Errorf("request: %v", r)
	}
}
