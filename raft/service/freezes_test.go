package service

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// A leader that saw none of a server's freezes learns of them from its heartbeat.
func TestReportedFreezesAreFlapping(t *testing.T) {
	t.Parallel()
	w, disks, _, _ := mates(t, 2)
	for _, tc := range []struct {
		ages []int64
		want bool
	}{
		{[]int64{12e9, 6e9, 0}, false},
		{[]int64{18e9, 12e9, 6e9, 0}, true},
		{[]int64{int64(time.Hour), 18e9, 12e9, 6e9, 0}, true},
		{[]int64{38e9, 32e9, 26e9, 20e9}, false},
		{[]int64{-1e18, -1e18, -1e18, -1e18}, false},
		{nil, false},
	} {
		testkit.Must(w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n2", Disks: disks[1:], FreezeAges: tc.ages}))
		if got := w.service.leader.Nodes.Flapping("n2"); got != tc.want {
			t.Errorf("with freezes %v ns ago, flapping is %v", tc.ages, got)
		}
		for _, s := range (&raftServers{w.service.env}).Servers() {
			if s.Leaving != (tc.want && s.Name == "n2") {
				t.Errorf("with freezes %v ns ago, %s gives up its vote: %v", tc.ages, s.Name, s.Leaving)
			}
		}
	}
}
