package leader

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestGoneNodeIsRebuiltBeforeItIsRemoved(t *testing.T) {
	l := newIdleLeader(t)
	var removed []string
	d := &Departures{Env: l.Env, Remove: func(_ context.Context, node string) error {
		removed = slices.Compact(append(removed, node))
		return nil
	}}
	d.Propose = l.commit
	expect := func(after time.Duration, wantLost bool, wantRemoved ...string) {
		t.Helper()
		for range after / time.Second {
			l.now = l.now.Add(time.Second)
			l.beat()
			testkit.Check(t, d.Round(t.Context(), l.term))
		}
		if lost := slices.ContainsFunc(l.Fleet.View().Disks(), (*metapb.Disk).GetLost); lost != wantLost || !slices.Equal(removed, wantRemoved) {
			t.Fatalf("a disk is lost: %t, want %t; removed: %q, want %q", lost, wantLost, removed, wantRemoved)
		}
	}
	l.AddNode("empty")
	l.AddNode("only-down")
	for _, node := range []string{"n5", "empty"} {
		gone := &metapb.SetDepartureRequest{Node: node, Departure: &metapb.Departure{Stage: metapb.Departure_GONE}}
		l.Commit(&metapb.Command{Kind: &metapb.Command_SetDeparture{SetDeparture: gone}})
	}
	d.Rebuilds = true
	expect(goneAfter, false)
	expect(time.Minute, false, "empty") // n5 still sends heartbeats
	l.silent, d.Rebuilds = "n5", false
	expect(time.Minute, false, "empty")
	d.Rebuilds = true
	maintenance := &metapb.SetMaintenance{Until: l.now.Add(90 * time.Second).UnixNano()}
	l.Commit(&metapb.Command{Time: l.now.UnixNano(), Kind: &metapb.Command_SetMaintenance{SetMaintenance: maintenance}})
	expect(time.Minute, false, "empty")
	expect(2*time.Minute, true, "empty")
}

func TestGoneNodeStaysUntilItHasASuccessor(t *testing.T) {
	for nodes, want := range map[int]bool{3: false, 4: true} {
		if got := dispensable(statetest.NewFleet(t, nodes, 1, time.Unix(1e9, 0)).View(), "n0"); got != want {
			t.Errorf("one of %d nodes is dispensable for three replicas: %t", nodes, got)
		}
	}
}
