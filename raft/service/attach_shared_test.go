package service

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func sharedDevice(node string) *metapb.AttachRequest {
	return &metapb.AttachRequest{Volume: byName("v"), Node: node, Shared: true, Device: true}
}

// The primary stays with the first consumer, whichever server the clients ask, and follows the
// second only when the first has left.
func TestPrimaryStaysWithOneOfTwoConsumers(t *testing.T) {
	t.Parallel()
	b := newBalancing(t)
	first := b.attachAs(sharedDevice("n1")).GetAttachment()
	b.attachAs(sharedDevice("n2"))
	for _, entry := range []string{"n2", "n1", "n3", "n2"} {
		r := testkit.Must(b.GetPrimary(t.Context(), &metapb.GetPrimaryRequest{VolumeId: b.id, Node: entry}))
		if plan := b.after(2 * stableAfter); plan != nil || r.GetPrimary().GetNode() != "n1" {
			t.Fatalf("a client at %s is sent to %s, and the plan is %v", entry, r.GetPrimary().GetNode(), plan)
		}
	}
	b.apply(&metapb.Command{Kind: &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{VolumeId: b.id, AttachmentId: first.GetId()}}})
	b.n1.refresh()
	b.n1.must(&metapb.ProposeRequest_ConfirmDetach{ConfirmDetach: &metapb.ConfirmDetach{AttachmentId: first.GetId()}})
	if plan := b.after(2 * stableAfter); len(plan) != 1 || plan[0].To.Node != "n2" {
		t.Errorf("after the migration, the plan is %v", plan)
	}
}

// H87: if every replica's node is buffered and uses the volume, none takes it from another.
func TestH87UnsafeConsumersDoNotTakeTurns(t *testing.T) {
	t.Parallel()
	w, disks, servers, v := mates(t, 2)
	for i, d := range disks {
		d.IoMode = "buffered"
		w.hear(d, servers[i])
	}
	w.attachAs(sharedDevice("n1"))
	w.attachAs(sharedDevice("n2"))
	if r := testkit.Must(w.GetPrimary(t.Context(), &metapb.GetPrimaryRequest{VolumeId: v, Node: "n1"})); r.GetPrimary().GetNode() != "n2" {
		t.Errorf("n2 serves the volume, and a client at n1 is sent to %s", r.GetPrimary().GetNode())
	}
	if err := w.grant(v, "n1"); !errors.Is(err, block.ErrInUse) {
		t.Errorf("n1 asks for the volume: %v", err)
	}
}

func TestSharedAndExclusiveAtOnce(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 100*gib))
	w.create("v", gib)
	in := sharedDevice("c1")
	in.Alone = true
	if _, err := w.Attach(t.Context(), in); !errors.Is(err, block.ErrInvalid) {
		t.Errorf("got %v", err)
	}
}
