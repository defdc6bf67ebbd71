package service

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// flushRequest waits for the event that asks a node to flush, and returns the node's first report.
func (w *world) flushRequest(after uint64) *metapb.ReportFlushRequest {
	w.t.Helper()
	events := testkit.Must(w.Watch(w.t.Context(), &metapb.WatchRequest{AfterIndex: after, Follow: true}))
	for {
		if e := testkit.Must(events.Recv()); e.Type == metadata.FlushRequested {
			return &metapb.ReportFlushRequest{VolumeId: e.VolumeId, Node: e.Node, Index: e.Index}
		}
	}
}

func TestSnapshotRecordsItsFlush(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		attach  *metapb.AttachRequest
		answer  func(*metapb.ReportFlushRequest) // nil: the node is not asked
		problem string
	}{
		"detached":   {},
		"read-only":  {attach: &metapb.AttachRequest{Device: true, ReadOnly: true}},
		"NBD client": {attach: &metapb.AttachRequest{}, problem: "node k1 writes through an NBD client"},
		"flushed":    {&metapb.AttachRequest{Device: true}, func(r *metapb.ReportFlushRequest) { r.Outcome = &metapb.Flush{} }, ""},
		"failed":     {&metapb.AttachRequest{Device: true}, func(r *metapb.ReportFlushRequest) { r.Outcome = &metapb.Flush{Problem: "EIO"} }, "could not flush: EIO"},
		"slow":       {&metapb.AttachRequest{Device: true}, func(*metapb.ReportFlushRequest) {}, "did not finish its flush within"},
		"earlier request": {&metapb.AttachRequest{Device: true}, func(r *metapb.ReportFlushRequest) {
			r.Index, r.Outcome = r.Index-1, &metapb.Flush{}
		}, "did not answer"},
		"another node": {&metapb.AttachRequest{Device: true}, func(r *metapb.ReportFlushRequest) {
			r.Node, r.Outcome = "k2", &metapb.Flush{}
		}, "did not answer"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w, p := filled(t)
			if c.attach != nil {
				c.attach.Volume, c.attach.Node = byName("db"), "k1"
				w.attachAs(c.attach)
			}
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second) // half of it is for the flush
			defer cancel()
			before := w.index()
			w.creating(ctx, snapshotOf("db", "snap"))
			if c.answer != nil {
				report := w.flushRequest(before)
				if w.service.store.view().VolumeByName("snap") != nil {
					t.Fatal("the snapshot was created before the flush")
				}
				c.answer(report)
				testkit.Must(w.ReportFlush(t.Context(), report))
			}
			flush := p.asked().GetVolume().GetSource().GetFlush()
			if flush.Succeeded() != (c.problem == "") || !strings.Contains(flush.GetProblem(), c.problem) {
				t.Errorf("the record is {%v}, want the problem %q", flush, c.problem)
			}
		})
	}
}

func TestNoFlushForRepeatedOrRefusedRequests(t *testing.T) {
	t.Parallel()
	w, p := filled(t)
	w.attachAs(&metapb.AttachRequest{Volume: byName("db"), Node: "k1", Device: true})
	in := snapshotOf("db", "snap")
	in.SkipFlush = true
	done := w.creating(t.Context(), in)
	clone := p.asked()
	p.take(clone)
	p.finish(clone)
	if a := <-done; a.err != nil || a.volume.Source.Flush != nil {
		t.Fatalf("without a flush: %v, %v", a.volume, a.err)
	}
	before := w.index()
	testkit.Must(w.CutVolume(t.Context(), snapshotOf("db", "snap")))
	if _, err := w.CutVolume(t.Context(), snapshotOf("db", "db")); err == nil || w.index() != before {
		t.Errorf("the refusal is %v, and the log grew by %d entries", err, w.index()-before)
	}
}
