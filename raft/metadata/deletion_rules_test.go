package metadata

import (
	"cmp"
	"errors"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// edit changes a volume in place, for a state that would take many commands.
func (l revertLab) edit(name string) *volume { return l.View().lookupText(id(name)) }

// inventory lists the volumes, with those that are deleted but not purged in parentheses.
func inventory(v *View) string {
	var list []string
	for vol := range values(v.volumes) {
		if name := named(vol.Id); vol.deleted() {
			list = append(list, "("+name+")")
		} else {
			list = append(list, name)
		}
	}
	return strings.Join(list, " ")
}

// preview applies a command without the invariant checks, which an edited state may fail.
func (l revertLab) preview(c *metapb.Command, want error) *View {
	l.test.Helper()
	after, r := l.View().step(l.View().Index()+1, c)
	if !errors.Is(r.Err, want) {
		l.test.Errorf("got %v, want %v", r.Err, want)
	}
	return after
}

func (l revertLab) leaves(c *metapb.Command, err error, want string) *View {
	l.test.Helper()
	after := l.preview(c, err)
	if got := inventory(after); got != want {
		l.test.Errorf("%q are left, want %q", got, want)
	}
	return after
}

func given(lines ...string) func(revertLab) { return func(l revertLab) { l.do(lines...) } }

func closing(v string) func(revertLab) {
	return func(l revertLab) { l.edit(v).Recovery = &metapb.VolumeRecovery{} }
}

func TestDeletionRules(t *testing.T) {
	standby := func(t *testing.T) revertLab { return newStandbyLab(t).applyFirst().revertLab }
	group, scheduled := newReadyGroupLab, madeBy(snapshotSchedule, "v4")
	suspended := func(l revertLab) { l.edit("v1").Load.Suspended = true }
	type request = metapb.DeleteVolume
	for name, c := range map[string]struct {
		lab     func(*testing.T) revertLab
		change  func(revertLab)
		request *request
		err     error
		left    string // unless it is refused; a volume in parentheses is left only with a retention period
	}{
		"a volume":               {newRevertLab, given(), &request{Id: "v1"}, nil, "(v1) v2 v3 v4"},
		"an unknown volume":      {newRevertLab, given(), &request{Id: "v9"}, nil, "v1 v2 v3 v4"},
		"an invalid id":          {newRevertLab, given(), &request{Id: "nonsense"}, block.ErrInvalid, ""},
		"a changed volume":       {newRevertLab, given(), &request{Id: "v1", Version: 1}, block.ErrStale, ""},
		"an attached volume":     {newRevertLab, given("attach a2 v1"), &request{Id: "v1"}, block.ErrInUse, ""},
		"an unconfirmed detach":  {newRevertLab, given("attach a2 v1", "detach v1 a2"), &request{Id: "v1"}, nil, "(v1) v2 v3 v4"},
		"a closed volume":        {newRevertLab, closing("v1"), &request{Id: "v1"}, nil, "v2 v3 v4"},
		"the source of a clone":  {newRevertLab, given("cut v5 of=v1 name=c"), &request{Id: "v1"}, block.ErrInUse, ""},
		"a pending clone":        {newRevertLab, given("cut v5 of=v1 name=c"), &request{Id: "v5"}, nil, "v1 v2 v3 v4"},
		"a snapshot":             {newRevertLab, given(), &request{Id: "v3"}, nil, "v1 v2 v4"},
		"an attached snapshot":   {newRevertLab, given("attach a2 v3 read-only"), &request{Id: "v3"}, block.ErrInUse, ""},
		"the target of a revert": {newRevertLab, given("revert v1 v3"), &request{Id: "v3"}, block.ErrInUse, ""},

		"a restore in place":                {newOverwriteLab, given(), &request{Id: "v1"}, nil, "(v1) v2 v3 v4 v5"},
		"a restore's old content":           {newOverwriteLab, given(), &request{Id: "v5"}, block.ErrInUse, ""},
		"a suspended restore's old content": {newOverwriteLab, suspended, &request{Id: "v5"}, nil, "v1 v2 v3 v4"},
		"another snapshot during a restore": {newOverwriteLab, given(), &request{Id: "v4"}, nil, "v1 v2 v3 v5"},

		"a standby":                        {standby, given(), &request{Id: "v1"}, nil, ""},
		"a suspended standby":              {standby, suspended, &request{Id: "v1"}, nil, "v2"},
		"a standby with a reader":          {standby, given("attach a2 v2 read-only"), &request{Id: "v1"}, nil, "v2"},
		"a standby with a pending clone":   {standby, given("cut v3 of=v2 name=c"), &request{Id: "v1"}, nil, "v2 v3"},
		"a standby with a user's snapshot": {standby, given("cut v3 of=v2 name=c snapshot", "take-cut v2 v3", "finish-cut v2 v3"), &request{Id: "v1"}, nil, "v3"},
		"a standby's snapshot":             {standby, given(), &request{Id: "v2"}, block.ErrInUse, ""},
		"a suspended standby's snapshot":   {standby, suspended, &request{Id: "v2"}, nil, "v1"},

		"a group":                   {group, given(), &request{Id: "v4", WithGroup: true}, nil, "v1 v2 v3"},
		"a changed group":           {group, given(), &request{Id: "v4", WithGroup: true, Version: 99}, block.ErrStale, ""},
		"a group with a reader":     {group, given("attach a1 v5 read-only"), &request{Id: "v4", WithGroup: true}, block.ErrInUse, ""},
		"a member":                  {group, given(), &request{Id: "v4"}, block.ErrInvalid, ""},
		"a pending member":          {func(t *testing.T) revertLab { return newGroupLab(t).revertLab }, given(), &request{Id: "v4"}, nil, "v1 v2 v3"},
		"a closed member":           {group, closing("v4"), &request{Id: "v4"}, nil, "v1 v2 v3 v5 v6"},
		"a member, alone":           {group, given(), &request{Id: "v4", DissolveGroup: true}, nil, "v1 v2 v3 v5 v6"},
		"a changed member, alone":   {group, given(), &request{Id: "v4", DissolveGroup: true, Version: 1 << 40}, block.ErrStale, ""},
		"an attached member, alone": {group, given("attach a1 v4 read-only"), &request{Id: "v4", DissolveGroup: true}, block.ErrInUse, ""},
		"a scheduled member, alone": {group, scheduled, &request{Id: "v4", DissolveGroup: true}, block.ErrInvalid, ""},
	} {
		t.Run(name, func(t *testing.T) {
			l := c.lab(t)
			if c.change(l); c.err != nil {
				c.left = inventory(l.View())
			}
			c.request.Id = id(c.request.Id)
			command := &metapb.Command{Level: Level, Kind: &metapb.Command_DeleteVolume{DeleteVolume: c.request}}
			l.leaves(command, c.err, strings.TrimPrefix(c.left, "(v1) "))
			c.request.PurgeAt = deletionTime
			l.leaves(command, c.err, c.left)
		})
	}
}

// v1 is deleted. A user made its snapshot v2, the snapshot schedule v3, and the backup schedule v4.
func TestPurgeRules(t *testing.T) {
	for name, c := range map[string]struct {
		change        func(revertLab)
		deletedAt     int64
		withSnapshots bool
		err           error
		left          string
	}{
		"by time":                {given(), deletionTime, false, nil, "v2 v3 v4"},
		"for space":              {given(), deletionTime, true, nil, "v2"},
		"a snapshot is attached": {given("attach a2 v3 read-only"), deletionTime, true, nil, "v2 v3"},
		"a snapshot is cloned":   {given("cut v5 of=v3 name=c"), deletionTime, true, nil, "v2 v3 v5"},
		"a snapshot is closed":   {closing("v3"), deletionTime, true, nil, "v2 v3"},
		"it was deleted again":   {given(), deletionTime - 1, true, block.ErrStale, "(v1) v2 v3 v4"},
		"it was undeleted":       {func(l revertLab) { l.once(undeleteOf("v1")) }, 0, true, block.ErrStale, "v1 v2 v3 v4"},
	} {
		t.Run(name, func(t *testing.T) {
			l := newRevertLab(t)
			l.once(softDeleteOf("v1"))
			c.change(l)
			l.edit("v3").Schedules, l.edit("v4").Schedules = &metapb.Schedules{MadeBy: snapshotSchedule}, &metapb.Schedules{MadeBy: backupSchedule}
			purge := purgeOf("v1", c.deletedAt)
			purge.GetUndo().GetPurge().WithSnapshots = c.withSnapshots
			for s := range values(l.leaves(purge, c.err, c.left).volumes) {
				if at := s.Schedules.GetOrphanedAt(); (at == deletionTime) != (s.Id == id("v3") && c.err == nil) {
					t.Errorf("%s is an orphan since %d", s.Name, at)
				}
			}
		})
	}
}

func TestPurgeSparesTheRestOfAGroup(t *testing.T) {
	l := newGroupLab(t)
	l.take("v1", "v4", 1)
	l.take("v2", "v5", 1)
	l.once(softDeleteOf("v1"))
	l.edit("v4").Schedules = &metapb.Schedules{MadeBy: snapshotSchedule}
	purge := purgeOf("v1", deletionTime)
	purge.GetUndo().GetPurge().WithSnapshots = true
	if rest := l.leaves(purge, nil, "v2 v3 v5 v6").Group("g"); rest != nil {
		t.Errorf("%v still pass for a whole group", rest)
	}
}

func TestPurgeIsReportedIfItIsEarly(t *testing.T) {
	l := newRevertLab(t)
	l.once(softDeleteOf("v1"))
	l.rejects(purgeOf("nonsense", deletionTime), block.ErrInvalid)
	for at, want := range map[int64]bool{2*deletionTime - 1: true, 2 * deletionTime: false} {
		purge := purgeOf("v1", deletionTime)
		purge.Time = at
		if events := l.View().Try(purge).Events; (events[0].Type == volumePurged) != want {
			t.Errorf("at %d, the events are %v", at, events)
		}
	}
}

// The volume v5 waits for shop/orders. It has XFS, and is confined to rack r1.
func TestRebindRules(t *testing.T) {
	type request = metapb.RebindVolumeRequest
	foreign := &metapb.Claim{Namespace: "other", Name: "orders"}
	cameFromAll := func(l revertLab) {
		v := l.edit("v5")
		v.Source, v.Load, v.ClaimState = &metapb.Source{VolumeId: id("v3")}, &metapb.Load{Backup: "b1", Finished: true}, &metapb.ClaimState{Populator: "p"}
	}
	rebound := func(l revertLab) { l.once(rebindAs("new", false)) }
	for name, c := range map[string]struct {
		change  func(revertLab)
		request *request
		err     error
	}{
		"its claim":                  {given(), &request{}, nil},
		"its claim, repeated":        {rebound, &request{}, nil},
		"another namespace":          {given(), &request{Claim: foreign}, block.ErrNotFound},
		"another namespace, later":   {rebound, &request{Claim: foreign}, block.ErrNotFound},
		"another claim":              {given(), &request{Claim: &metapb.Claim{Namespace: "shop", Name: "users"}}, block.ErrNotFound},
		"its own name":               {given(), &request{Name: "v5"}, nil},
		"another volume's name":      {given(), &request{Name: "db"}, block.ErrNotFound},
		"an invalid name":            {given(), &request{Name: strings.Repeat("x", maxName+1)}, block.ErrInvalid},
		"encryption":                 {given(), &request{Encrypted: true}, block.ErrPrecondition},
		"its file system":            {given(), &request{FsType: "xfs"}, nil},
		"another file system":        {given(), &request{FsType: "ext4"}, block.ErrPrecondition},
		"it has no file system type": {func(l revertLab) { l.edit("v5").Policy.FsType = "" }, &request{FsType: "ext4"}, nil},
		"its rack":                   {given(), &request{Racks: []string{"r2", "r1"}}, nil},
		"another rack":               {given(), &request{Racks: []string{"r2"}}, block.ErrNoSpace},
		"a snapshot as the source":   {given(), &request{Source: &metapb.RebindVolumeRequest_SourceId{SourceId: id("v3")}}, block.ErrPrecondition},
		"a backup as the source":     {given(), &request{Source: &metapb.RebindVolumeRequest_Backup{Backup: "b1"}}, block.ErrPrecondition},
		"a populator as the source":  {given(), &request{Source: &metapb.RebindVolumeRequest_Populator{Populator: "p"}}, block.ErrPrecondition},
		"its own snapshot":           {cameFromAll, &request{Source: &metapb.RebindVolumeRequest_SourceId{SourceId: id("v3")}}, nil},
		"its own backup":             {cameFromAll, &request{Source: &metapb.RebindVolumeRequest_Backup{Backup: "b1"}}, nil},
		"its own populator":          {cameFromAll, &request{Source: &metapb.RebindVolumeRequest_Populator{Populator: "p"}}, nil},
		"no source":                  {cameFromAll, &request{}, nil},
		"it is not confined":         {func(l revertLab) { l.edit("v5").Policy.Access = metapb.Policy_CLUSTER }, &request{Racks: []string{"r2"}}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			l := newRevertLab(t)
			l.do("create v5 name=v5 fs=xfs access=same_rack spread=node rack=r1")
			l.once(assignOf("v5", ordersClaim))
			c.change(l)
			c.request.Claim, c.request.Name = cmp.Or(c.request.Claim, ordersClaim), cmp.Or(c.request.Name, "new")
			r := l.View().Try(undoCommand(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Rebind{Rebind: c.request}}))
			got, _ := r.Value.(*metapb.Volume)
			if !errors.Is(r.Err, c.err) || (got.GetId() == id("v5")) != (c.err == nil) || r.Changed != (len(r.Events) == 1) {
				t.Errorf("got %+v, want %v", r, c.err)
			}
		})
	}
}

func TestDeletionWaitedForADetachBeforeLevelLosses(t *testing.T) {
	l := newRevertLab(t)
	l.do("attach a2 v1", "detach v1 a2")
	for level, want := range map[uint32]error{5: block.ErrInUse, 6: nil} {
		l.preview(&metapb.Command{Level: level, Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id("v1")}}}, want)
	}
}

func TestDeletionOfAPendingSnapshotByALargerRound(t *testing.T) {
	l := newStandbyLab(t).applyFirst()
	l.steps("ROUND 2", "confirm-size v1 size=2GiB", "SNAPSHOT 2 v3", "ROUND 3")
	l.wantSnapshots(1)
}

func TestRebindIsRecordedFromLevel12(t *testing.T) {
	l := newRevertLab(t)
	l.do("create v5 name=v5")
	l.once(assignOf("v5", ordersClaim))
	l.edit("v5").ClaimState = nil
	for level, want := range map[uint32]bool{11: false, 12: true} {
		c := rebindAs("new", false)
		c.Level = level
		if got := l.preview(c, nil).lookupText(id("v5")).ClaimState; (got != nil) != want {
			t.Errorf("at level %d, the claim's state is %v", level, got)
		}
	}
}
