package service

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// replicaCheck is a disk's answer about the step at an offset.
type replicaCheck func(off int64) (lost bool, err error)

func intact(int64) (bool, error)       { return false, nil }
func failsWith(err error) replicaCheck { return func(int64) (bool, error) { return false, err } }
func lostAt(at int64) replicaCheck {
	return func(off int64) (bool, error) { return off <= at && at < off+block.MaxDiff, nil }
}

// DiffImages always reports dirty regions. They are no damage.
func (p *mate) DiffImages(_ context.Context, in *metapb.DiffImagesRequest) (_ *metapb.DiffImagesResponse, err error) {
	r := &metapb.DiffImagesResponse{Ranges: []*metapb.ChangedRange{{Offset: in.Offset, Length: in.Length, Assumed: true}}}
	if check := p.check.Load(); check != nil && in.FindLost {
		r.Lost, err = (*check)(in.Offset)
	}
	return r, metapb.ToStatus(err)
}

// revertLab has the volume "db", with two extent groups on three disks.
type revertLab struct {
	*world
	disks        []*metapb.Disk
	servers      []*mate
	source       *primary
	id, snapshot string
}

const revertSize = 2 * block.ExtentsPerGroup * block.DefaultExtentSize

func newRevertLab(t *testing.T, load *metapb.Load) *revertLab {
	l := new(revertLab)
	l.world, l.disks, l.servers, _ = mates(t, 3)
	l.id = testkit.Must(l.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{
		Name: "db", Size: revertSize, Policy: &metapb.Policy{Replicas: 3}, Load: load,
	})).Id
	l.source = l.serve(l.id, "n2", l.disks...)
	groups := []*metapb.ExtentGroup{{Index: 0, Disks: ids(l.disks...)}, {Index: 1, Disks: ids(l.disks...)}}
	l.source.must(&metapb.ProposeRequest_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{ExtentGroups: groups}})
	return l
}

func snapshottedLab(t *testing.T) *revertLab {
	l := newRevertLab(t, nil)
	l.snapshot = l.source.snapshotNow("db", "snap", true)
	return l
}

// finishSnapshot completes the snapshot that a command has requested.
func (l *revertLab) finishSnapshot() {
	clone := l.source.asked()
	l.source.take(clone)
	l.source.finish(clone)
	l.snapshot = clone.Volume.Id
}

// answer sets the answer of each disk, or one for all.
func (l *revertLab) answer(checks ...replicaCheck) {
	for n, s := range l.servers {
		s.check.Store(&checks[n%len(checks)])
	}
}

func (l *revertLab) revert(ctx context.Context) error {
	version := l.service.store.view().Volume(query.ID(l.id)).Version
	_, err := l.service.RevertVolume(ctx, &metapb.RevertVolumeRequest{VolumeId: l.id, SnapshotId: l.snapshot, Version: version})
	return err
}

// accepts makes a call that must revert the volume, and acts as the snapshot's primary.
func (l *revertLab) accepts(call func(context.Context) error) {
	l.t.Helper()
	p, done := l.serve(l.snapshot, "n2", l.disks...), make(chan error, 1)
	go func() { done <- call(l.t.Context()) }()
	clone := p.asked()
	p.take(clone)
	p.finish(clone)
	wantError(l.t, <-done, nil)
}

// refuses makes a call that must fail, and commit nothing.
func (l *revertLab) refuses(call func(context.Context) error, sentinel error, text string) {
	l.t.Helper()
	before := l.index()
	if wantError(l.t, call(l.t.Context()), sentinel, text); l.index() != before {
		l.t.Fatalf("the refused call has left %v", l.volume("db"))
	}
}

func TestRevertNeedsAnIntactReplicaOfEachExtentGroup(t *testing.T) {
	t.Parallel()
	l, corrupt := snapshottedLab(t), failsWith(block.ErrCorrupt)
	for _, c := range []struct {
		disks    []replicaCheck
		sentinel error
		text     string
	}{
		{[]replicaCheck{corrupt}, block.ErrPrecondition, "cannot be opened"},
		{[]replicaCheck{failsWith(block.ErrNotFound), failsWith(block.ErrStale), failsWith(block.ErrIO)}, block.ErrPrecondition, "cannot be opened"},
		{[]replicaCheck{corrupt, failsWith(block.ErrUnavailable), corrupt}, block.ErrUnavailable, "could not be checked"},
		{[]replicaCheck{lostAt(0)}, block.ErrPrecondition, "lost blocks"},
		{[]replicaCheck{lostAt(revertSize - 1)}, block.ErrPrecondition, "lost blocks"},
		{[]replicaCheck{corrupt, lostAt(0), lostAt(block.MaxDiff)}, block.ErrPrecondition, "gabion volume scrub " + l.snapshot},
	} {
		l.answer(c.disks...)
		l.refuses(l.revert, c.sentinel, c.text)
	}
	for _, disks := range [][]replicaCheck{{intact, corrupt, lostAt(0)}, {corrupt, lostAt(0), intact}, {lostAt(0), lostAt(revertSize - 1), corrupt}} {
		l.answer(disks...)
		l.accepts(l.revert)
	}
	if damage := l.volume("db").Volume.Integrity.GetDamage(); damage != nil {
		t.Errorf("the volume has the damage %v", damage)
	}

	l.answer(intact, corrupt, corrupt)
	wantError(t, l.serve(l.snapshot, "n2", l.disks...).markOut(l.disks[0], true), nil)
	l.refuses(l.revert, block.ErrPrecondition, "cannot be opened")

	l.answer(intact)
	testkit.Must(l.ReportEvent(t.Context(), &metapb.ReportEventRequest{Event: &metapb.Event{Type: metadata.BlocksLost, VolumeId: l.snapshot}}))
	l.refuses(l.revert, block.ErrPrecondition, "on record")
}

func TestCheckOfASnapshotOutlivesItsRequest(t *testing.T) {
	t.Parallel()
	l, proceed := snapshottedLab(t), make(chan struct{})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var steps atomic.Int64
	l.answer(func(int64) (bool, error) {
		steps.Add(1)
		cancel()
		<-proceed
		return false, nil
	})
	err := metapb.FromStatus(metapb.ToStatus(l.revert(ctx)))
	if e, ok := errors.AsType[*metapb.Error](err); !ok || e.Detail(detail.Checking) != l.snapshot || l.volume("db").Volume.Revert != nil {
		t.Errorf("during the check: %v", err)
	}
	close(proceed)
	if l.accepts(l.revert); steps.Load() != revertSize/block.MaxDiff {
		t.Errorf("the disks have checked %d steps", steps.Load())
	}
}

func TestCheckOfASnapshotBecomesOutdated(t *testing.T) {
	t.Parallel()
	l, corrupt := snapshottedLab(t), failsWith(block.ErrCorrupt)
	l.answer(intact)
	testkit.Must(l.service.leader.Checks.Await(t.Context(), query.ID(l.snapshot)))
	l.answer(corrupt)
	l.clock.pass(2 * time.Minute)
	for n, d := range l.disks {
		l.hear(d, l.servers[n])
	}
	l.refuses(l.revert, block.ErrPrecondition, "cannot be opened")

	l.answer(intact, corrupt, corrupt)
	testkit.Must(l.service.leader.Checks.Await(t.Context(), query.ID(l.snapshot)))
	wantError(t, l.serve(l.snapshot, "n2", l.disks...).markOut(l.disks[0], true), nil)
	l.refuses(l.revert, block.ErrPrecondition, "cannot be opened")
}

func TestRollbackAcceptsLostBlocksAndRecordsThem(t *testing.T) {
	t.Parallel()
	l := newRevertLab(t, nil)
	testkit.Must(l.service.OverwriteVolume(t.Context(), &metapb.OverwriteVolumeRequest{VolumeId: l.id, SnapshotId: proc, Load: &metapb.Load{Origin: "backup"}}))
	l.finishSnapshot()
	l.answer(failsWith(block.ErrCorrupt))
	l.refuses(l.revert, block.ErrPrecondition, "cannot be opened") // so the restore can still finish
	l.answer(lostAt(0))
	restoring := l.volume("db").Volume
	l.accepts(func(ctx context.Context) error { return l.service.rollBack(ctx, restoring, "the backup is damaged") })
	if v := l.volume("db").Volume; v.Loading() || v.Integrity.GetDamage() == nil {
		t.Errorf("after the rollback: %v", v)
	}
	l.refuses(l.revert, block.ErrPrecondition, "lost blocks")
}

func TestPromotionChecksTheAppliedSnapshot(t *testing.T) {
	t.Parallel()
	l := newRevertLab(t, &metapb.Load{Target: "offsite", Standby: &metapb.Standby{SourceId: proc, SourceName: "db", Interval: int64(time.Minute)}})
	round := &metapb.StandbyRound{Backup: "first", TakenAt: 1, Size: revertSize}
	load := func(steps ...metapb.UpdateLoadRequest_Step) {
		for _, step := range steps {
			testkit.Must(l.service.store.propose(t.Context(), &metapb.Command{Kind: &metapb.Command_UpdateLoad{UpdateLoad: &metapb.UpdateLoadRequest{
				VolumeId: l.id, Loader: "loader", Step: step, Round: round, SnapshotId: proc, CacheEpoch: l.volume("db").Volume.CacheEpoch,
			}}}))
		}
	}
	operator := func(step metapb.UpdateLoadRequest_Step) func(context.Context) error {
		return func(ctx context.Context) error {
			_, err := l.service.UpdateLoad(ctx, &metapb.UpdateLoadRequest{VolumeId: l.id, Step: step})
			return err
		}
	}
	load(metapb.UpdateLoadRequest_BEGIN, metapb.UpdateLoadRequest_ROUND, metapb.UpdateLoadRequest_SNAPSHOT)
	l.finishSnapshot()
	round = &metapb.StandbyRound{Backup: "second", TakenAt: 2, Size: revertSize}
	load(metapb.UpdateLoadRequest_COMMIT, metapb.UpdateLoadRequest_ROUND)

	l.answer(lostAt(0))
	l.refuses(operator(metapb.UpdateLoadRequest_STOP), block.ErrPrecondition, "lost blocks")
	load(metapb.UpdateLoadRequest_STOP)
	l.answer(failsWith(block.ErrCorrupt))
	l.refuses(operator(metapb.UpdateLoadRequest_PROMOTE), block.ErrPrecondition, "cannot be opened")
	l.answer(intact)
	l.accepts(operator(metapb.UpdateLoadRequest_PROMOTE))
}

// The disks lack reflink, and room for the changes that they may not have reported yet.
func TestRevertAwaitsTheReportsOfANewSnapshot(t *testing.T) {
	t.Parallel()
	l := snapshottedLab(t)
	later := l.source.snapshotNow("db", "later", true)
	for _, d := range l.disks {
		d.Reflink, d.Available = false, revertSize
	}
	l.beat(l.disks...)
	v, now := l.service.store.view(), l.service.config.Clock()
	for age, waits := range map[time.Duration]bool{0: true, time.Minute: false} {
		newest := &metapb.Volume{Id: later, CreatedAt: now.Add(-age).UnixNano()}
		if l.service.revertAwaitsReports(v, v.Volume(query.ID(l.id)), v.Volume(query.ID(l.snapshot)), []*metapb.Volume{newest}) != waits {
			t.Errorf("after %v, the revert waits: %t", age, !waits)
		}
	}
}
