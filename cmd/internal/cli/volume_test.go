package cli

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// `volume show` describes each replica, even if an older server does not report its location.
func TestShowMembers(t *testing.T) {
	r := &metapb.GetVolumeResponse{
		Members: []*metapb.Member{{DiskId: "d1", State: metapb.Member_IN}, {DiskId: "d2", State: metapb.Member_OUT}, {DiskId: "d3", State: metapb.Member_IN}},
		Places:  []*metapb.Place{{Node: "n1", Rack: "r1", Used: 3 << 20}, {Node: "n2", Rack: "r2", Used: 1 << 20, Exclusive: new(int64)}},
		Move:    &metapb.Move{FromDisk: "d2", ToDisk: "d4", Runs: []uint32{0, 1}, Reason: metapb.Move_REBUILD},
	}
	var out strings.Builder
	a := app{out: &out}
	if err := a.print(viewDetails(r), func(t *table) { showVolume(t, r.GetVolume(), viewDetails(r), func(id string) string { return id }) }); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		"d1: in sync, rack r1, 3MiB used\n", "d2: marked out, rack r2, 1MiB used, 0B exclusive\n", "d3: in sync\n",
		" 4MiB used\n", // no exclusive total while a replica is not measured
		"rebuild: from d2 to d4, 2 extent groups left\n",
	} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("%q is not in:\n%s", want, out.String())
		}
	}
}
