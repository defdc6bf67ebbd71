package service

import (
	"context"
	"slices"
	"sync"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The leader has decided to roll back the restore in place that it has seen. In no row may it revert
// the volume or revoke a user's attachment.
func TestRollbackRules(t *testing.T) {
	t.Parallel()
	damage := func(l *revertLab, _ *metapb.Volume) { l.finishSnapshot(); l.answer(failsWith(block.ErrCorrupt)) }
	failed := func(l *revertLab, seen *metapb.Volume) { damage(l, seen); seen.Load.Permanent = true }
	for name, row := range map[string]struct {
		change           func(l *revertLab, seen *metapb.Volume)
		reason           string
		err              error
		running, stopped bool // a running restore keeps its snapshot
	}{
		"the snapshot is pending": {func(*revertLab, *metapb.Volume) {}, "why", nil, false, false},
		"the stop is refused":     {failed, "\x00", block.ErrInvalid, true, false},
		"the revert is refused":   {damage, "why", block.ErrPrecondition, true, false},
		"a disk cannot hold it": {func(l *revertLab, _ *metapb.Volume) {
			l.finishSnapshot()
			query.Disk(l.service.store.view(), l.disks[0].Id).MaxFileSize = revertSize - 1
		}, "why", block.ErrTooLarge, true, false},
		"the restore has failed": {failed, "why", block.ErrPrecondition, true, true},
		"another restore runs":   {func(_ *revertLab, seen *metapb.Volume) { seen.Overwrite.SnapshotId = seen.Id }, "why", nil, true, false},
		"a user has it again": {func(l *revertLab, seen *metapb.Volume) {
			testkit.Must(l.DeleteVolume(l.t.Context(), &metapb.DeleteVolumeRequest{Volume: &metapb.VolumeRef{Id: proc}}))
			l.attach("db", "n2")
			ctx, cancel := l.untilRevoked()
			defer cancel()
			wantError(l.t, l.service.stopOverwrite(ctx, seen, "why"), nil) // of a rollback that began earlier
		}, "why", nil, false, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l := newRevertLab(t, nil)
			in := &metapb.OverwriteVolumeRequest{VolumeId: l.id, SnapshotId: proc, Load: &metapb.Load{Origin: "backup"}}
			seen := proto.CloneOf(testkit.Must(l.service.OverwriteVolume(t.Context(), in)))
			row.change(l, seen)
			ctx, cancel := l.untilRevoked()
			defer cancel()
			wantError(t, l.service.rollBack(ctx, seen, row.reason), row.err)
			vol, kept := l.volume("db").Volume, l.service.store.view().Volume(query.ID(proc))
			if vol.Revert != nil || vol.Overwrite.Running != row.running || (kept != nil) != row.running {
				t.Errorf("the volume is %v, and its snapshot %v", vol, kept)
			}
			if stopped := vol.GetLoad().GetPermanent(); stopped != row.stopped {
				t.Errorf("the restore can no longer resume: %t", stopped)
			}
		})
	}
}

// untilRevoked returns a context that ends when an attachment of the volume is being revoked, since
// the lab's primary never confirms that.
func (l *revertLab) untilRevoked() (context.Context, func()) {
	ctx, cancel := context.WithCancel(l.t.Context())
	var watcher sync.WaitGroup
	watcher.Go(func() {
		defer cancel()
		_, _ = l.service.store.machine.until(ctx, func(v *metadata.View) bool {
			return slices.ContainsFunc(v.Attachments(query.ID(l.id)), (*metapb.Attachment).GetRevoking)
		})
	})
	return ctx, func() { cancel(); watcher.Wait() }
}

func TestRollbackWaitsForTheLoadersDetach(t *testing.T) {
	t.Parallel()
	l := newRevertLab(t, nil)
	in := &metapb.OverwriteVolumeRequest{VolumeId: l.id, SnapshotId: proc, Load: &metapb.Load{Origin: "backup"}}
	seen := testkit.Must(l.service.OverwriteVolume(t.Context(), in))
	l.finishSnapshot()
	testkit.Must(l.service.UpdateLoad(t.Context(), &metapb.UpdateLoadRequest{VolumeId: l.id, SnapshotId: proc, Loader: "n2", Step: metapb.UpdateLoadRequest_BEGIN}))
	l.attach("db", "n2")
	ctx, cancel := l.untilRevoked()
	defer cancel()
	if err := l.service.stopOverwrite(ctx, seen, "why"); err == nil || ctx.Err() == nil {
		t.Errorf("before the detach is confirmed: %v", err)
	}
}

// beforeCommands calls a function when the service looks up the caller, as it does for each command.
type beforeCommands struct {
	context.Context
	call func()
}

func (c beforeCommands) Value(key any) any {
	c.call()
	return c.Context.Value(key)
}

// The snapshot is pending when the rollback decides to delete it, and has the old content afterwards.
func TestRollbackKeepsASnapshotThatHasJustFinished(t *testing.T) {
	t.Parallel()
	// After a quorum recovery has suspended the restore, only the version protects the snapshot.
	for suspended, want := range map[bool]error{false: block.ErrInUse, true: block.ErrStale} {
		l := newRevertLab(t, nil)
		in := &metapb.OverwriteVolumeRequest{VolumeId: l.id, SnapshotId: proc, Load: &metapb.Load{Origin: "backup"}}
		seen := testkit.Must(l.service.OverwriteVolume(t.Context(), in))
		load := func() *metapb.Load { return l.service.store.view().Volume(query.ID(l.id)).GetLoad() }
		finish := sync.OnceFunc(func() {
			l.finishSnapshot()
			load().Suspended = suspended
		})
		ctx := beforeCommands{context.WithoutCancel(t.Context()), func() {
			if load().GetPermanent() {
				finish()
			}
		}}
		wantError(t, l.service.stopOverwrite(ctx, seen, "why"), want)
	}
}

// Another restore may begin between two steps of a rollback.
func TestRollbackRecognisesItsRestore(t *testing.T) {
	t.Parallel()
	restore := func(snapshot string) *metapb.Volume {
		return &metapb.Volume{Overwrite: &metapb.Overwrite{SnapshotId: snapshot, Running: true}}
	}
	if sameOverwrite(restore("a"), restore("b")) {
		t.Error("a later restore counts as the same")
	}
}
