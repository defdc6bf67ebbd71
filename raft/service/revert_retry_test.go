package service

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Clients wait without a limit while the answer is "still checking", so a retry must not say that.
func TestCheckOfASnapshotResumesWhereNoDiskAnswered(t *testing.T) {
	t.Parallel()
	l, proceed := snapshottedLab(t), make(chan struct{})
	l.answer(func(off int64) (bool, error) {
		if off < revertSize/2 {
			return false, nil
		}
		return false, block.ErrUnavailable
	})
	l.refuses(l.revert, block.ErrUnavailable, "could not be checked")

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var steps atomic.Int64
	l.answer(func(int64) (bool, error) {
		steps.Add(1)
		cancel()
		<-proceed
		return false, nil
	})
	wantError(t, l.revert(ctx), block.ErrUnavailable, "could not be checked")
	close(proceed)
	if l.accepts(l.revert); steps.Load() != revertSize/2/block.MaxDiff {
		t.Errorf("the retry has checked %d steps", steps.Load())
	}
}

func TestCheckOfASnapshotForgetsAFailureThatItGotPast(t *testing.T) {
	t.Parallel()
	l := snapshottedLab(t)
	l.answer(failsWith(block.ErrUnavailable))
	l.refuses(l.revert, block.ErrUnavailable, "could not be checked")
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	l.answer(func(off int64) (bool, error) {
		if off >= revertSize/2 {
			cancel()
			<-t.Context().Done()
		}
		return false, nil
	})
	wantError(t, l.revert(ctx), block.ErrUnavailable, "still checking")
}

func TestCheckOfADamagedSnapshotWaitsForASilentDiskOnce(t *testing.T) {
	t.Parallel()
	l := snapshottedLab(t)
	var timeouts atomic.Int64
	lost := func(int64) (bool, error) { return true, nil }
	l.answer(lost, lost, func(int64) (bool, error) {
		timeouts.Add(1)
		return false, context.DeadlineExceeded
	})
	if l.refuses(l.revert, block.ErrPrecondition, "lost blocks"); timeouts.Load() != 1 {
		t.Errorf("the check has waited %d times", timeouts.Load())
	}
}

// The new replica may be a copy of a damaged one, for example after the intact disk has failed.
func TestCheckOfASnapshotIsRepeatedForAReplacedReplica(t *testing.T) {
	t.Parallel()
	l := new(revertLab)
	l.world, l.disks, l.servers, _ = mates(t, 3)
	l.id = l.createReplicated("db", 2).Id
	l.source = l.serve(l.id, "n2", l.disks[:2]...)
	l.source.commit(l.disks[:2]...)
	l.snapshot = l.source.snapshotNow("db", "snap", true)
	l.answer(intact, lostAt(0), lostAt(0))
	testkit.Must(l.service.leader.Checks.Await(t.Context(), query.ID(l.snapshot)))

	p := l.serve(l.snapshot, "n2", l.disks[:2]...)
	wantError(t, p.markOut(l.disks[0], true), nil)
	p.must(&metapb.ProposeRequest_MoveExtentGroup{MoveExtentGroup: &metapb.MoveExtentGroup{
		ExtentGroup: &metapb.ExtentGroup{Disks: ids(l.disks[2], l.disks[1])}, Replicas: []*metapb.Replica{p.replica(l.disks[2])},
	}})
	if !testkit.Must(l.service.leader.Checks.Await(t.Context(), query.ID(l.snapshot))).Lost {
		t.Error("the check relies on a replica that is gone")
	}
}
