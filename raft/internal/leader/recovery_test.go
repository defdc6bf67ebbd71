package leader

import (
	"context"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Another leader may have opened and written volumes between two terms of this server.
func TestListingsOfAnEarlierTermDoNotCount(t *testing.T) {
	s := statetest.New(t)
	s.AddNode("n1", statetest.Disk(1))
	term, clock := uint64(1), func() time.Time { return time.Unix(1, 0) }
	nodes := liveness.NewTracker("n1", time.Minute, clock)
	nodes.BeginTerm(s.View(), term)
	r := &Recovery{
		Env:  Env{View: s.View, Nodes: nodes, Clock: clock},
		Term: func() uint64 { return term },
		ListImages: func(context.Context, *metapb.Node, *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error) {
			return &metapb.ListImagesResponse{}, nil
		},
	}
	expect := func(when string, listed int) {
		t.Helper()
		if inv, pending := r.Inventory(s.View()); len(inv) != listed || len(pending) != 1-listed {
			t.Fatalf("%s: %d disks are listed and %d pending, want %d of 1 listed", when, len(inv), len(pending), listed)
		}
	}
	r.listDisks(t.Context(), term)
	expect("in the first term", 1)
	term = 3
	expect("before the first round of a later term", 0)
	if !r.listDisks(t.Context(), term) {
		t.Fatal("the later term did not list the disk again")
	}
	expect("after that round", 1)
}
