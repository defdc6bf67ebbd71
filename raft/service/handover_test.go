package service

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (w *world) resign(id, to string) (string, error) {
	w.t.Helper()
	g := w.service.store.view()
	_, parsed, err := query.VolumeByID(g, id)
	testkit.Check(w.t, err)
	r, err := w.Resign(w.t.Context(), &metapb.ResignRequest{VolumeId: id, Generation: g.Grant(parsed).GetGeneration(), To: to, Why: "it is tired", Orderly: true})
	return r.GetNode(), err
}

// HandOver gives the volume up as a server does that has finished with it.
func (m *mate) HandOver(_ context.Context, in *metapb.HandOverRequest) (*metapb.HandOverResponse, error) {
	if m.resign == nil {
		return nil, metapb.ToStatus(block.ErrPrecondition)
	}
	return &metapb.HandOverResponse{}, metapb.ToStatus(m.resign(in))
}

// A primary that resigns is not chosen again although it is up. Its successor gets the grant at
// once.
func TestResign(t *testing.T) {
	t.Parallel()
	w, d, all, v := mates(t, 3)
	next, err := w.resign(v, "")
	if err != nil || next == "n2" || w.primary(v) != next {
		t.Fatalf("%q follows, %s is to serve, %v", next, w.primary(v), err)
	}
	if err := w.grant(v, "n2"); !errors.Is(err, block.ErrInUse) {
		t.Errorf("who gave it up took it back: %v", err)
	}
	if _, err := w.Resign(t.Context(), &metapb.ResignRequest{VolumeId: v, Generation: 1}); !errors.Is(err, block.ErrStale) {
		t.Errorf("a late resignation: %v", err)
	}
	if m, err := w.ReadMap(t.Context(), &metapb.ReadMapRequest{VolumeId: v}); err != nil || !m.GetGrant().GetOrderly() {
		t.Errorf("the one before gave it up in order: %v, %v", m.GetGrant(), err)
	}
	if next, err = w.resign(v, "n2"); err != nil || next != "n2" {
		t.Errorf("the next was to be n2: %q, %v", next, err)
	}
	events, _ := w.service.store.view().Events(0)
	if last := events[len(events)-1]; last.Type != "PrimaryGranted" || !strings.HasSuffix(last.Message, "because it is tired") {
		t.Errorf("the last event: %v", last)
	}

	p := w.serve(v, "n2", d...)
	testkit.Check(t, errors.Join(p.markOut(d[0], true), p.markOut(d[2], true)))
	for _, to := range []string{"", "n1"} {
		if _, err := w.resign(v, to); !errors.Is(err, block.ErrPrecondition) {
			t.Errorf("the last complete copy was given up for %q: %v", to, err)
		}
	}
	p.must(&metapb.ProposeRequest_MarkIn{MarkIn: &metapb.MarkIn{Replica: p.replica(d[2])}})
	all[2].server.Stop()
	w.clock.pass(liveness.ProbeAfter)
	if _, err := w.resign(v, ""); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("a dead node follows: %v", err)
	}
}

func TestMoveVolume(t *testing.T) {
	t.Parallel()
	w, _, all, v := mates(t, 3)
	move := func(to string) (string, error) {
		r, err := w.MoveVolume(t.Context(), &metapb.MoveVolumeRequest{Volume: byName("v"), Node: to})
		return r.GetNode(), err
	}
	if _, err := move("n3"); !errors.Is(err, block.ErrPrecondition) || !strings.Contains(err.Error(), `node "n2" did not hand over`) {
		t.Errorf("the server refused: %v", err)
	}
	for _, m := range all {
		m.resign = func(in *metapb.HandOverRequest) error {
			_, err := w.resign(in.VolumeId, in.To)
			return err
		}
	}
	for _, to := range []string{"n3", "n3", "n2"} {
		if got, err := move(to); err != nil || got != to || w.primary(v) != to {
			t.Errorf("moved to %s: %q, %v", to, got, err)
		}
	}
	if got, err := move(""); err != nil || got == "n2" || !slices.Contains([]string{"n1", "n3"}, got) {
		t.Errorf("moved anywhere: %q, %v", got, err)
	}
	if _, err := move("n9"); !errors.Is(err, block.ErrNotFound) {
		t.Errorf("moved to a node that is not there: %v", err)
	}
	if _, err := move("n3"); err != nil {
		t.Fatal(err)
	}
	all[2].server.Stop()
	w.clock.pass(time.Second)
	if got, err := move("n2"); err != nil || got != "n2" {
		t.Errorf("moved from a node that is dead: %q, %v", got, err)
	}
}

// H72: a detach completes although the primary is dead. Another node seals the replicas and
// confirms.
func TestH72DetachFromADeadPrimary(t *testing.T) {
	t.Parallel()
	w, d, all, v := mates(t, 3)
	a := w.attach("v", "c1").Attachment
	all[1].server.Stop()
	w.clock.pass(liveness.ProbeAfter)
	detached := make(chan error, 1)
	go func() {
		_, err := w.Detach(t.Context(), &metapb.DetachRequest{Volume: byName("v"), Node: "c1"})
		detached <- err
	}()
	view, err := w.service.store.machine.until(t.Context(), func(v *metadata.View) bool {
		_, id, _ := query.VolumeByID(v, a.VolumeId)
		return v.Attachment(id, "c1").GetRevoking() && v.Grant(id).GetNode() != "n2"
	})
	testkit.Check(t, err)
	select {
	case err := <-detached:
		t.Fatalf("detached before anybody confirmed: %v", err)
	default:
	}
	_, id, _ := query.VolumeByID(view, v)
	next := view.Grant(id)
	p := &primary{w: w, fence: &metapb.Fence{VolumeId: v, Generation: next.Generation, Version: view.Volume(id).Version}}
	p.must(&metapb.ProposeRequest_Takeover{Takeover: &metapb.Takeover{Replicas: []*metapb.Replica{p.replica(d[0]), p.replica(d[1]), p.replica(d[2])}}})
	p.must(&metapb.ProposeRequest_ConfirmDetach{ConfirmDetach: &metapb.ConfirmDetach{AttachmentId: a.Id}})
	if err := <-detached; err != nil {
		t.Error(err)
	}
}
