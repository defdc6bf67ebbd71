package cluster_test

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
)

func TestFamilyIsCopiedFromTheNewest(t *testing.T) {
	t.Parallel()
	l, want := newLineage(t, mib), []string{"v", "s4", "s3", "s2", "s1"}
	n1, n3 := l.Servers[0], l.Servers[2]
	arrivedInOrder := func(kind string) {
		t.Helper()
		var got []string
		for _, e := range eventsOf(t, n1, kind) {
			got = append(got, e.Volume)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%s came for %v, want %v", kind, got, want)
		}
	}
	testkit.Check(t, n3.Stop())
	for n, name := range slices.Backward(want[1:]) { // an older one has less to copy
		testkit.Check(t, l.write("v", int64(n)*mib, mib))
		l.snapshot(t, "v", name)
	}
	cli(t, n1, "volume", "move", "s1", "--to", "n2")
	cli(t, n1, "volume", "move", "s3", "--to", "n2")

	ready(t, n3)
	l.awaitOn(t, n3)
	arrivedInOrder(metadata.MemberJoined)

	n4 := l.Add(t)
	cli(t, n4, "node", "drain", "n1") // in the same rack
	l.awaitOn(t, n4)
	arrivedInOrder(metadata.MoveFinished)
}
