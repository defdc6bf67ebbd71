package metadata

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func overwriteOf(v, snapshot, origin string) *metapb.Command {
	c := &metapb.OverwriteVolumeRequest{VolumeId: id(v), SnapshotId: id(snapshot), Load: &metapb.Load{Origin: origin}}
	return undoCommand(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Overwrite{Overwrite: c}})
}

// loadStep is a step of the loader n1 in the overwrite of v1 that has the snapshot v5.
func (l revertLab) loadStep(step metapb.UpdateLoadRequest_Step) *metapb.Command {
	c := &metapb.UpdateLoadRequest{VolumeId: id("v1"), Step: step, Loader: "n1", Offset: l.db().Size, CacheEpoch: l.db().CacheEpoch, SnapshotId: id("v5"), Failure: "why"}
	return &metapb.Command{Level: Level, Kind: &metapb.Command_UpdateLoad{UpdateLoad: c}}
}

// newOverwriteLab returns a lab whose loader has attached v1.
func newOverwriteLab(t *testing.T) revertLab {
	l := newRevertLab(t)
	l.once(overwriteOf("v1", "v5", "backup"), l.loadStep(metapb.UpdateLoadRequest_BEGIN))
	l.refuses("attach a2 v1 node=n1", block.ErrPrecondition, "incomplete")
	l.do("take-cut v1 v5", "finish-cut v1 v5", "attach a2 v1 node=n1")
	return l
}

func TestOverwriteKeepsUsersAwayUntilItFinishes(t *testing.T) {
	l := newOverwriteLab(t)
	l.refuses("delete v5", block.ErrInUse, "old content")
	l.rejects(overwriteOf("v1", "v6", "another backup"), block.ErrPrecondition)
	l.do("detach v1 a2", "confirm-detach v1 a2")
	l.refuses("attach a3 v1 node=n2", block.ErrPrecondition, "incomplete")
	l.once(l.loadStep(metapb.UpdateLoadRequest_PROGRESS), l.loadStep(metapb.UpdateLoadRequest_FINISH))
	l.do("attach a3 v1 node=n2", "delete v5")
	for _, late := range []*metapb.Command{overwriteOf("v1", "v5", "backup"), l.loadStep(metapb.UpdateLoadRequest_STOP)} {
		if r := l.apply(late); r.Changed || r.Err != nil || l.db().Load != nil {
			t.Errorf("%v after the end: %+v, with the load %v", late, r, l.db().Load)
		}
	}
	l.rejects(overwriteOf("v1", "v6", "backup"), block.ErrInUse)
}

func TestOverwriteOfADamagedVolumeEndsWithAScrub(t *testing.T) {
	for _, damaged := range []bool{false, true} {
		l := newOverwriteLab(t)
		if damaged {
			l.loseBlock()
		}
		l.do("detach v1 a2", "confirm-detach v1 a2")
		l.once(l.loadStep(metapb.UpdateLoadRequest_PROGRESS), l.loadStep(metapb.UpdateLoadRequest_FINISH))
		if state := l.db().Integrity; (state.GetRunning() != nil) != damaged || (state.GetDamage() != nil) != damaged {
			t.Errorf("damaged: %t; the volume has {%v}", damaged, state)
		}
	}
}

func (l revertLab) loseBlock() {
	lost := &metapb.Event{Type: BlocksLost, VolumeId: id("v1"), Node: "n1", Message: "a block is lost"}
	l.must(&metapb.Command{Level: Level, Kind: &metapb.Command_RecordEvent{RecordEvent: &metapb.RecordEvent{Event: lost}}})
}

func TestStoppedOverwriteCanOnlyBeReverted(t *testing.T) {
	l := newOverwriteLab(t)
	l.once(l.loadStep(metapb.UpdateLoadRequest_PROGRESS), l.loadStep(metapb.UpdateLoadRequest_STOP))
	l.refuses("revert v1 v5", block.ErrInUse, "attached")
	l.do("detach v1 a2", "confirm-detach v1 a2")
	for step := metapb.UpdateLoadRequest_BEGIN; step <= metapb.UpdateLoadRequest_FINISH; step++ {
		l.rejects(l.loadStep(step), block.ErrStale)
	}
	l.refuses("attach a3 v1 node=n1", block.ErrPrecondition, "incomplete")
	l.do("revert v1 v5")
	l.rejects(l.loadStep(metapb.UpdateLoadRequest_FINISH), block.ErrPrecondition)
	if v := l.db(); v.Loading() || v.Overwrite.Failure != "why" {
		t.Errorf("the reverted volume is %v", v.Volume)
	}
}

func TestDeletingThePendingSnapshotCancelsAnOverwrite(t *testing.T) {
	l := newRevertLab(t)
	l.once(overwriteOf("v1", "v5", "backup"))
	l.do("delete v5", "attach a2 v1 node=n2")
	l.do("cut v6 of=v2 name=clone")
	l.once(overwriteOf("v6", "v7", "backup"))
	l.rejects(overwriteOf("v3", "v8", "backup"), block.ErrReadOnly)
}

func TestRecoveryLearnsOfAnOverwriteFromTheDisks(t *testing.T) {
	before, during := newRevertLab(t).db(), newOverwriteLab(t).db()
	stale := before.changed()
	if testkit.Check(t, stale.redescribe([]byte(during.Description()), Level)); !stale.Load.GetSuspended() {
		t.Errorf("a volume that may be half restored has the load %v", stale.Load)
	}
	stale = during.changed()
	if testkit.Check(t, stale.redescribe([]byte(before.Description()), Level)); stale.Loading() || stale.overwriting() {
		t.Errorf("a volume whose restore has ended is %v", stale.Volume)
	}
}

func TestRevertEndsAnOverwriteThatOnlyTheDisksKnew(t *testing.T) {
	d := &draft{View: *newRevertLab(t).View(), rules: Level}
	v := d.lookup(volumeID("v1")).changed()
	testkit.Check(t, v.redescribe([]byte(newOverwriteLab(t).db().Description()), Level))
	d.store(v)
	reverting, err := d.revertVolume(&metapb.RevertVolume{VolumeId: v.Id, SnapshotId: id("v4"), Version: v.Version})
	if err != nil || reverting.Loading() {
		t.Errorf("the revert returned %v, %v", reverting, err)
	}
}

func TestVolumeDeletedDuringAnOverwriteReturnsWithItsOldContent(t *testing.T) {
	l := newOverwriteLab(t)
	l.once(softDeleteOf("v1"))
	l.rejects(l.loadStep(metapb.UpdateLoadRequest_PROGRESS), block.ErrStale)
	l.do("detach v1 a2", "confirm-detach v1 a2", "revert v1 v5")
	l.once(undeleteOf("v1"))
}

func TestOverwriteKeepsOnlyTheSnapshotThatItNeeds(t *testing.T) {
	d := &draft{View: *newOverwriteLab(t).View(), rules: Level}
	for _, row := range []struct {
		snapshot        string
		suspended, kept bool
	}{{"v5", false, true}, {"v4", false, false}, {"v5", true, false}} {
		d.lookupText(id("v1")).Load.Suspended = row.suspended
		if err := d.checkNotKept(d.lookupText(id(row.snapshot))); (err != nil) != row.kept {
			t.Errorf("%+v: %v", row, err)
		}
	}
}

func TestStoppingAnOverwriteNeedsAValidReason(t *testing.T) {
	l := newOverwriteLab(t)
	stop := l.loadStep(metapb.UpdateLoadRequest_STOP)
	stop.GetUpdateLoad().Failure = "\x00"
	l.rejects(stop, block.ErrInvalid)
}
