package service

import (
	"context"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

type meeting struct {
	*metapb.MeetGroupResponse
	err error
}

// meet makes a primary's call to the barrier, which may have to wait.
func (p *primary) meet(attempt uint64, clones ...string) <-chan meeting {
	done := make(chan meeting, 1)
	go func() {
		r, err := p.w.MeetGroup(p.w.t.Context(), &metapb.MeetGroupRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation, CloneIds: clones, Attempt: attempt})
		done <- meeting{r, err}
	}()
	return done
}

// pendingGroup returns the primaries of two volumes and their members in a pending group snapshot.
func pendingGroup(t *testing.T) (a, b *primary, ofA, ofB string) {
	w, a := filled(t)
	b = w.serve(w.create("log", gib).Id, "n1", disk(1, 100*gib))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go w.CutGroup(ctx, &metapb.CutGroupRequest{Name: "g", SourceIds: []string{a.fence.VolumeId, b.fence.VolumeId}})
	return a, b, a.asked().Volume.Id, b.asked().Volume.Id
}

// startAttempt repeats both ready steps until they meet.
func startAttempt(t *testing.T, a, b *primary, ofA, ofB string) (attempt uint64) {
	t.Helper()
	testkit.Eventually(t, time.Minute, "an attempt starts", func() bool {
		first, second := a.meet(0, ofA), b.meet(0, ofB)
		x, y := <-first, <-second
		attempt = x.GetAttempt()
		return attempt != 0 && y.GetAttempt() == attempt && x.GetCloneId() == ofA && y.GetCloneId() == ofB
	})
	return attempt
}

func TestGroupBarrier(t *testing.T) {
	t.Parallel()
	a, b, ofA, ofB := pendingGroup(t)
	if m := <-a.meet(0, ofA); m.err != nil || m.GetAttempt() != 0 {
		t.Fatalf("one ready source gets %v", m)
	}
	first := startAttempt(t, a, b, ofA, ofB)
	paused := a.meet(first)
	<-b.meet(0, ofB) // it has lost its answer, and starts again
	wantError(t, (<-paused).err, block.ErrPrecondition)
	wantError(t, (<-b.meet(first)).err, block.ErrPrecondition, "gave up this attempt")

	second := startAttempt(t, a, b, ofA, ofB)
	x, y := a.meet(second), b.meet(second)
	if x, y := <-x, <-y; second == first || x.err != nil || y.err != nil {
		t.Errorf("attempt %d after %d ends with %v and %v", second, first, x.err, y.err)
	}
	a.w.serve(a.fence.VolumeId, "n1", disk(1, 100*gib))
	wantError(t, (<-a.meet(0, ofA)).err, block.ErrStale)
}

func TestPendingGroupNamesTheSourceThatItWaitsFor(t *testing.T) {
	t.Parallel()
	a, b, ofA, _ := pendingGroup(t)
	a.must(&metapb.ProposeRequest_TakeClone{TakeClone: &metapb.TakeClone{VolumeId: ofA, Generation: 1, Attempt: 1}})
	a.must(&metapb.ProposeRequest_FinishClone{FinishClone: &metapb.FinishClone{VolumeId: ofA}})
	ctx, cancel := context.WithTimeout(t.Context(), 2500*time.Millisecond)
	defer cancel()
	_, err := a.w.service.CutGroup(ctx, &metapb.CutGroupRequest{Name: "g", SourceIds: []string{a.fence.VolumeId, b.fence.VolumeId}})
	wantError(t, err, block.ErrUnavailable, `group snapshot "g" includes volume "log"`)
}
