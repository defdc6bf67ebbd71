package metadata

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const deletionTime = 100

var ordersClaim = &metapb.Claim{Namespace: "shop", Name: "orders"}

func undoCommand(c *metapb.UndoCommand) *metapb.Command {
	return &metapb.Command{Level: Level, Kind: &metapb.Command_Undo{Undo: c}}
}

func softDeleteOf(v string) *metapb.Command {
	return &metapb.Command{Level: Level, Time: deletionTime, Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id(v), PurgeAt: 2 * deletionTime}}}
}

func undeleteOf(v string) *metapb.Command {
	return undoCommand(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Undelete{Undelete: &metapb.UndeleteVolumeRequest{VolumeId: id(v)}}})
}

func purgeOf(v string, deletedAt int64) *metapb.Command {
	return undoCommand(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Purge{Purge: &metapb.PurgeVolumeRequest{VolumeId: id(v), DeletedAt: deletedAt}}})
}

func rebindAs(name string, encrypted bool) *metapb.Command {
	return undoCommand(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Rebind{Rebind: &metapb.RebindVolumeRequest{Claim: ordersClaim, Name: name, Encrypted: encrypted}}})
}

// once applies commands. Repeating each must change nothing, and the result must decode.
func (l revertLab) once(commands ...*metapb.Command) {
	l.test.Helper()
	for _, c := range commands {
		if first, second := l.apply(c), l.apply(c); !first.Changed || second.Changed || second.Err != nil {
			l.test.Fatalf("%v: %+v, and then %+v", c, first, second)
		}
		var snapshot bytes.Buffer
		testkit.Check(l.test, Encode(&snapshot, l.View()))
		_, err := Decode(&snapshot)
		testkit.Check(l.test, err)
	}
}

func (l revertLab) rejects(c *metapb.Command, sentinel error) {
	l.test.Helper()
	if err := l.apply(c).Err; !errors.Is(err, sentinel) {
		l.test.Fatalf("%v: got %v, want %v", c, err, sentinel)
	}
}

func (l revertLab) createForClaim(v string) {
	c := &metapb.CreateVolume{Id: id(v), Name: v, Size: gib, Policy: l.db().Policy, Claim: ordersClaim}
	l.once(&metapb.Command{Level: Level, Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
}

func TestDeletedVolumeIsUnusableUntilItIsUndeleted(t *testing.T) {
	l := newRevertLab(t)
	provisioned := l.View().Provisioned()
	l.do("attach a2 v1")
	l.rejects(softDeleteOf("v1"), block.ErrInUse)
	l.do("detach v1 a2", "confirm-detach v1 a2")
	l.once(softDeleteOf("v1"), softDeleteOf("v2"))
	if v := l.View(); v.VolumeByName("db") != nil || v.Provisioned() != 0 || Schedulable(l.db().Volume) || len(slices.Collect(v.Deleted())) != 1 {
		t.Fatalf("after the deletion, %d bytes are provisioned, and the volume is %v", v.Provisioned(), l.db().Volume)
	}
	for _, use := range []string{"attach a3 v1", "resize v1 size=4GiB", "cut v5 of=v1 name=copy"} {
		l.refuses(use, block.ErrNotFound, "was deleted")
	}
	l.do("delete v1", "grant v1") // a repeated delete purges nothing, and a primary can repair it
	l.once(undeleteOf("v1"))
	l.rejects(purgeOf("v1", deletionTime), block.ErrStale)
	if l.db().Name != "db" || l.View().Provisioned() != provisioned || l.db().extentGroups.Len() != 2 {
		t.Fatalf("the undeleted volume is %v", l.db().Volume)
	}
	l.once(softDeleteOf("v1"))
	l.rejects(purgeOf("v1", deletionTime-1), block.ErrStale)
	l.once(purgeOf("v1", deletionTime))
	l.rejects(undeleteOf("v1"), block.ErrNotFound)
	if n := l.View().Snapshots(); n != 2 {
		t.Errorf("%d of the user's 2 snapshots outlive the purge", n)
	}
}

func TestOnlyAnUndeletedVolumeIsRebound(t *testing.T) {
	l := newRevertLab(t)
	l.createForClaim("v5")
	l.rejects(rebindAs("new", false), block.ErrNotFound)
	l.once(softDeleteOf("v5"))
	l.rejects(rebindAs("new", false), block.ErrNotFound)
	l.createForClaim("v6")
	l.once(undeleteOf("v5"))
	l.rejects(rebindAs("v6", false), block.ErrNotFound)
	l.once(softDeleteOf("v6"))
	l.rejects(undeleteOf("v6"), block.ErrInUse)
	l.rejects(rebindAs("new", true), block.ErrPrecondition)
	l.do("attach a2 v5 node=laptop", "detach v5 a2") // an operator looks at the data first
	l.once(rebindAs("new", false))
	l.rejects(rebindAs("newer", false), block.ErrNotFound)
	if got := l.View().VolumeByName("new").GetId(); got != id("v5") {
		t.Errorf("the claim got volume %s", got)
	}

	renamed := undeleteOf("v6")
	renamed.GetUndo().GetUndelete().Name = "inspect"
	l.once(renamed)
	l.rejects(rebindAs("newer", false), block.ErrNotFound)

	l.once(softDeleteOf("v5"), undeleteOf("v5"))
	l.do("consumer worker rack=r1", "attach a3 v5 node=worker") // its PersistentVolume still exists
	l.rejects(rebindAs("newer", false), block.ErrNotFound)
}

func TestRecoveryNeitherPurgesNorRebinds(t *testing.T) {
	l := newRevertLab(t)
	l.createForClaim("v5")
	l.once(softDeleteOf("v1"), softDeleteOf("v5"), undeleteOf("v5"))
	v := testkit.Must(NewEpoch(l.View(), Epoch{Number: 1}))
	if d := v.Volume(volumeID("v1")).Deletion; d == nil || d.PurgeAt != 0 || v.awaiting(ordersClaim) != nil {
		t.Errorf("the deletion is %v, and the claim is awaited by %v", d, v.awaiting(ordersClaim))
	}
}
