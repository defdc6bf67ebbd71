package service

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestHistoryEndsABlockage(t *testing.T) {
	t.Parallel()
	w, d, old := placedVolume(t, 3)
	id := old.fence.VolumeId
	report := func(kind, node string, disk *metapb.Disk) {
		testkit.Must(w.ReportEvent(t.Context(), &metapb.ReportEventRequest{Event: &metapb.Event{Type: kind, VolumeId: id, Node: node, DiskId: disk.Id, Message: "m"}}))
	}
	want := func(when string, disk *metapb.Disk, history string) {
		t.Helper()
		events, _ := w.service.store.view().Events(0)
		var got []string
		for _, e := range events {
			if kind := e.GetType(); e.GetDiskId() == disk.Id && (kind == volumeBlocked || kind == volumeResumed) {
				got = append(got, strings.TrimPrefix(kind, "Volume"))
			}
		}
		if strings.Join(got, " ") != history {
			t.Errorf("%s: got %q, want %q", when, got, history)
		}
	}
	report(volumeBlocked, "n1", d[1])
	report(volumeBlocked, "n1", d[2])

	m := testkit.Must(w.Grant(t.Context(), &metapb.GrantRequest{VolumeId: id, Node: "n1", Process: proc}))
	p := &primary{w: w, fence: &metapb.Fence{VolumeId: id, Generation: m.Grant.Generation, Version: m.Volume.Version}}
	p.must(&metapb.ProposeRequest_Takeover{Takeover: &metapb.Takeover{Replicas: []*metapb.Replica{p.replica(d[0]), p.replica(d[1]), old.replica(d[2])}}})
	want("admitted by the next primary", d[1], "Blocked Resumed")
	want("still unreachable", d[2], "Blocked")

	report(volumeBlocked, "n1", d[1])
	wantError(t, p.markOut(d[2], true), nil)
	want("marked out by the next primary", d[2], "Blocked Resumed")
	want("reported by the present primary", d[1], "Blocked Resumed Blocked")

	report(volumeBlocked, "n2", d[0])
	want("reported by another server", d[0], "")

	for range eventBurst {
		report(volumeResumed, "n1", d[0])
	}
	report(volumeBlocked, "n1", d[0])
	report(volumeResumed, "n1", d[0])
	want("above the rate limit", d[0], strings.Repeat("Resumed ", eventBurst)+"Blocked Resumed")
}
