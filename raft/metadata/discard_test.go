package metadata

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func discardOf(v string) *metapb.Command {
	c := overwriteOf(v, "v9", "another backup")
	c.GetUndo().GetOverwrite().Discard = true
	return c
}

func retainedDeletion() *metapb.Command {
	return &metapb.Command{Level: Level, Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id("v1"), PurgeAt: 1 << 62}}}
}

func TestDiscardRules(t *testing.T) {
	do := func(lines ...string) func(revertLab) { return func(l revertLab) { l.do(lines...) } }
	restoring := func(lines ...string) func(revertLab) {
		return func(l revertLab) {
			l.once(overwriteOf("v1", "v5", "backup"), l.loadStep(metapb.UpdateLoadRequest_BEGIN))
			l.do(lines...)
		}
	}
	const take, finish = "take-cut v1 v5", "finish-cut v1 v5"
	for name, row := range map[string]struct {
		prepare   func(revertLab)
		volume    string
		err       error
		snapshots int // afterwards; the user has three
	}{
		"detached":                 {do(), "v1", nil, 3},
		"attached":                 {do("attach a2 v1"), "v1", block.ErrInUse, 0},
		"an unconfirmed detach":    {do("attach a2 v1", "detach v1 a2"), "v1", nil, 3},
		"a snapshot":               {do(), "v3", block.ErrReadOnly, 0},
		"a pending clone":          {do("cut v6 of=v1 name=clone"), "v6", block.ErrUnavailable, 0},
		"a user awaits a snapshot": {do("cut v6 of=v1 name=new snapshot"), "v1", block.ErrInUse, 0},
		"reverting":                {do("revert v1 v3"), "v1", nil, 3},
		"a restore awaits one":     {restoring(), "v1", nil, 3},
		"a restore writes":         {restoring(take, finish, "attach a2 v1 node=n1"), "v1", nil, 3},
		"its snapshot is in use":   {restoring(take, finish, "cut v6 of=v5 name=clone"), "v1", nil, 4},
		"it was rolled back":       {restoring(take, finish, "revert v1 v5"), "v1", nil, 4},
		"deleted": {func(l revertLab) {
			restoring(take, finish)(l)
			l.once(retainedDeletion())
		}, "v1", block.ErrNotFound, 0},
	} {
		t.Run(name, func(t *testing.T) {
			l := newRevertLab(t)
			if row.prepare(l); row.err != nil {
				l.rejects(discardOf(row.volume), row.err)
				return
			}
			l.once(discardOf(row.volume))
			v := l.db()
			if n := len(l.View().snapshotsOf(v)); !v.discarding() || v.extentGroups.Len() > 0 || v.Overwrite.EarlierLoad != nil || n != row.snapshots {
				t.Errorf("the volume is %v, with %d snapshots", v.Volume, n)
			}
			l.rejects(l.loadStep(metapb.UpdateLoadRequest_PROGRESS), block.ErrStale)
			l.refuses("attach a3 v1 node=n2", block.ErrPrecondition, "incomplete")
			l.once(l.loadStep(metapb.UpdateLoadRequest_BEGIN), l.loadStep(metapb.UpdateLoadRequest_PROGRESS), l.loadStep(metapb.UpdateLoadRequest_FINISH))
			if r := l.apply(discardOf("v1")); r.Changed || r.Err != nil {
				t.Errorf("a late repetition: %+v", r)
			}
			l.do("attach a3 v1 node=n2")
		})
	}
}

// Rows edit the state in place. The snapshot v4 has been released after its backup.
func TestDiscardRulesAfterARecovery(t *testing.T) {
	l := newRevertLab(t)
	l.once(overwriteOf("v1", "v5", "backup"))
	if closing("v1")(l); l.db().mayDiscard() == nil {
		t.Error("a closed volume may be discarded")
	}
}

func TestDiscardDeletesOnlyTheClustersSnapshots(t *testing.T) {
	scheduled := func(s *volume) { s.Released, s.Schedules = false, &metapb.Schedules{MadeBy: snapshotSchedule} }
	for name, row := range map[string]struct {
		change  func(*volume)
		deleted bool
	}{
		"no exception":           {func(*volume) {}, true},
		"a user's":               {func(s *volume) { s.Released = false }, false},
		"of another snapshot":    {func(s *volume) { s.Source.VolumeId = id("v3") }, false},
		"in a group":             {func(s *volume) { s.Source.Group = &metapb.SnapshotGroup{} }, false},
		"pending, but attached":  {func(s *volume) { scheduled(s); s.Source.Pending, s.attachments = true, []*metapb.Attachment{{}} }, false},
		"pending, but closed":    {func(s *volume) { scheduled(s); s.Source.Pending, s.Recovery = true, &metapb.VolumeRecovery{} }, false},
		"scheduled":              {scheduled, false},
		"scheduled, and pending": {func(s *volume) { scheduled(s); s.Source.Pending = true }, true},
	} {
		l := newRevertLab(t)
		d := &draft{View: *l.View()}
		s := d.lookupText(id("v4"))
		s.Released = true
		if row.change(s); d.discardedWith(l.db(), s) != row.deleted {
			t.Errorf("%s: want it deleted: %t", name, row.deleted)
		}
	}
}

func TestVolumeCanBeDeletedDuringAnyOverwrite(t *testing.T) {
	for c, retained := range map[*metapb.Command]bool{overwriteOf("v1", "v5", "backup"): true, discardOf("v1"): false} {
		l := newRevertLab(t)
		l.once(c, retainedDeletion())
		if v := l.View().lookupText(id("v1")); v.Loading() || (v.GetDeletion() != nil) != retained {
			t.Errorf("after %v, the deleted volume is %v", c, v.Volume)
		}
	}
}
