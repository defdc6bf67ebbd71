package service

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestNewLeaderGrantsNothingToANodeThatWasDown(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	v := w.createReplicated("v", 2)
	w.serve(v.Id, "n2", d[1:]...).commit(d[1:]...)
	w.restart()
	w.volume("v") // waits for the new term
	down := &metapb.RecordOutage{Outage: &metapb.Outage{Node: "n3"}}
	testkit.Must(w.service.store.propose(t.Context(), &metapb.Command{Kind: &metapb.Command_RecordOutage{RecordOutage: down}}))
	replaced := func() bool {
		view := w.service.store.view()
		_, id, _ := query.VolumeByID(view, v.Id)
		return w.service.leader.Rebuilder.ReplacePrimary(t.Context(), view, id)
	}
	if replaced() {
		t.Error("n3 became the primary without a sign of life")
	}
	if w.beat(d[2]); !replaced() {
		t.Error("n3 did not become the primary after its return")
	}
}

func TestListEvents(t *testing.T) {
	t.Parallel()
	w, _ := clusterOf(t, 1)
	w.create("a", gib)
	got, err := w.ListEvents(t.Context(), &metapb.ListEventsRequest{Types: []string{metadata.DiskOnline}})
	if err != nil || len(got.Groups) != 1 || got.Groups[0].First.Message != "disk n1:/disk1 (d0010000) is online" {
		t.Fatalf("%v, %v", got, err)
	}
	w.create("b", gib)
	if rest, err := w.collect(&metapb.WatchRequest{AfterIndex: got.Index}); err != nil || len(rest) != 1 || rest[0].VolumeName != "b" {
		t.Errorf("Watch continues with %v, %v", rest, err)
	}
	for _, bad := range []*metapb.ListEventsRequest{{MaxEntries: -1}, {Types: make([]string, maxEventTypes+1)}} {
		_, err := w.ListEvents(t.Context(), bad)
		wantError(t, err, block.ErrInvalid)
	}
}
