package metadata

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func reclaimOf(v, disk string) *metapb.Command {
	c := &metapb.Reclaim{VolumeId: id(v)}
	if disk != "" {
		c.DiskId, c.DeletedAt = id(disk), deletionTime
	}
	return undoCommand(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Reclaim{Reclaim: c}})
}

func releaseOf(v string) *metapb.Command {
	return undoCommand(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Release{Release: &metapb.ReleaseSnapshotRequest{SnapshotId: id(v)}}})
}

// changes prepare the state for a row of a table.
type changes []func(revertLab)

func (list changes) to(l revertLab) revertLab {
	for _, change := range list {
		change(l)
	}
	return l
}

func applying(commands ...*metapb.Command) func(revertLab) {
	return func(l revertLab) { l.once(commands...) }
}

func madeBy(kind metapb.ScheduleKind, v string) func(revertLab) {
	return func(l revertLab) { l.edit(v).Schedules = &metapb.Schedules{MadeBy: kind} }
}

// ofBackup makes a snapshot that of its source's last or running backup.
func ofBackup(v string, running bool) func(revertLab) {
	return func(l revertLab) {
		madeBy(backupSchedule, v)(l)
		state := &metapb.ScheduleState{Last: &metapb.ScheduledJob{SnapshotId: id(v)}}
		if running {
			state.Running, state.Last = state.Last, nil
		}
		l.View().sourceVolume(l.edit(v)).Schedules = &metapb.Schedules{Backup: state}
	}
}

func restoring(l revertLab) { l.once(discardOf("v1")) }

func newReadyGroupLab(t *testing.T) revertLab {
	l := newGroupLab(t)
	l.take("v1", "v4", 1)
	l.take("v2", "v5", 1)
	return l.revertLab
}

// placements lists the disks of each extent group, such as "v1 d1d2 d1d3; v3 d1d2".
func placements(v *View) string {
	var list []string
	for l := range v.Layouts() {
		text := named(l.Volume.Id)
		for r := range v.ExtentGroups(l.ID) {
			text += " "
			for _, disk := range r.Disks {
				text += named(disk)
			}
		}
		list = append(list, text)
	}
	return strings.Join(list, "; ")
}

func TestReclaimSnapshotRules(t *testing.T) {
	stored, released, deleted := ofBackup("v4", false), applying(releaseOf("v4")), applying(softDeleteOf("v1"))
	pendingGroup := func(t *testing.T) revertLab { return newGroupLab(t).revertLab }
	for name, c := range map[string]struct {
		lab               func(*testing.T) revertLab
		changes           changes
		alone, withSource bool // how v4 can be reclaimed
	}{
		"a user's":                     {newRevertLab, nil, false, false},
		"a user's, deleted source":     {newRevertLab, changes{deleted}, false, false},
		"scheduled":                    {newRevertLab, changes{madeBy(snapshotSchedule, "v4")}, false, false},
		"scheduled, deleted source":    {newRevertLab, changes{madeBy(snapshotSchedule, "v4"), deleted}, false, true},
		"a stored backup":              {newRevertLab, changes{stored}, true, false},
		"a running backup":             {newRevertLab, changes{ofBackup("v4", true)}, false, false},
		"the same, deleted source":     {newRevertLab, changes{ofBackup("v4", true), deleted}, false, true},
		"the same, during a restore":   {newRevertLab, changes{ofBackup("v4", true), restoring}, true, false},
		"the base of a running backup": {newRevertLab, changes{stored, ofBackup("v3", true)}, true, false},
		"released":                     {newRevertLab, changes{released}, true, false},
		"released, purged source":      {newRevertLab, changes{released, given("delete v1")}, true, false},
		"an unconfirmed detach":        {newRevertLab, changes{released, given("attach a2 v4 read-only"), given("detach v4 a2")}, true, false},
		"attached":                     {newRevertLab, changes{released, given("attach a2 v4 read-only")}, false, false},
		"the target of a revert":       {newRevertLab, changes{stored, given("revert v1 v4")}, false, false},
		"closed":                       {newRevertLab, changes{stored, closing("v4")}, false, false},
		"a closed source":              {newRevertLab, changes{stored, closing("v1")}, false, false},
		"pending":                      {pendingGroup, changes{stored}, false, false},
		"a stored group":               {newReadyGroupLab, changes{stored, ofBackup("v5", false)}, true, false},
		"an unfinished group":          {newReadyGroupLab, changes{stored, ofBackup("v5", true)}, false, false},
		"a group that cannot finish":   {newReadyGroupLab, changes{stored, ofBackup("v5", true), applying(softDeleteOf("v2"))}, true, false},
	} {
		t.Run(name, func(t *testing.T) {
			l := c.changes.to(c.lab(t))
			if got := l.View().Reclaimable(volumeID("v4")); got != (c.alone || c.withSource) {
				t.Errorf("reclaimable: %t", got)
			}
			if !c.alone {
				l.preview(reclaimOf("v4", ""), block.ErrStale)
				return
			}
			l.leaves(reclaimOf("v4", ""), nil, strings.Replace(inventory(l.View()), " v4", "", 1))
			if e := l.View().Try(reclaimOf("v4", "")).Events; e[0].Type != snapshotReclaimed || !e[1].Routine {
				t.Errorf("the events are %v", e)
			}
			l.once(reclaimOf("v4", ""))
		})
	}
}

// v1 is deleted, and v4 is its scheduled snapshot. A user made v3.
func TestReclaimReplicaRules(t *testing.T) {
	const all = "v1 d1d2 d1d3; v3 d1d2; v4 d1d2 d1d3"
	deleted := applying(softDeleteOf("v1"))
	rolledBack := func(l revertLab) { l.edit("v1").record(id("d2")).RolledBack = true }
	for name, c := range map[string]struct {
		changes changes
		disk    string
		err     error
		left    string
	}{
		"a disk of all groups":  {changes{deleted}, "d1", nil, "v1 d2 d3; v3 d1d2; v4 d2 d3"},
		"a disk of one group":   {changes{deleted}, "d3", nil, "v1 d1d2 d1; v3 d1d2; v4 d1d2 d1"},
		"a released snapshot":   {changes{applying(releaseOf("v3")), deleted}, "d1", nil, "v1 d2 d3; v3 d2; v4 d2 d3"},
		"a snapshot in use":     {changes{given("attach a2 v4 read-only"), deleted}, "d1", nil, "v1 d2 d3; v3 d1d2; v4 d1d2 d1d3"},
		"it is out":             {changes{given("leave v1 d2"), deleted}, "d2", nil, "v1 d1 d1d3; v3 d1d2; v4 d1 d1d3"},
		"it has a move":         {changes{given("plan v1 from=d2 to=d3 runs=0"), deleted}, "d2", nil, "v1 d1 d1d3; v3 d1d2; v4 d1 d1d3"},
		"the other is out":      {changes{given("leave v1 d3"), deleted}, "d1", block.ErrStale, all},
		"out in the snapshot":   {changes{given("leave v4 d3"), deleted}, "d1", block.ErrStale, all},
		"the other rolled back": {changes{deleted, rolledBack}, "d1", block.ErrStale, all},
		"the other has failed":  {changes{deleted, given("node n2 rack=r2 disks=d4:100GiB")}, "d1", block.ErrStale, all},
		"another group is lost": {changes{given("resize v1 size=3GiB", "confirm-size v1 size=3GiB", "commit v1 runs=(2:d2)", "node n2 rack=r2 disks=d4:100GiB"), deleted},
			"d3", nil, "v1 d1d2 d1 d2; v3 d1d2; v4 d1d2 d1"},
		"the last one":     {changes{deleted, applying(reclaimOf("v1", "d1"))}, "d2", block.ErrStale, "v1 d2 d3; v3 d1d2; v4 d1d2 d1d3"},
		"undeleted":        {changes{deleted, applying(undeleteOf("v1"))}, "d1", block.ErrStale, all},
		"deleted again":    {changes{deleted, func(l revertLab) { l.edit("v1").Deletion.DeletedAt++ }}, "d1", block.ErrStale, all},
		"after a recovery": {changes{deleted, func(l revertLab) { l.edit("v1").suspendDeletion() }}, "d1", block.ErrStale, all},
		"reverting":        {changes{given("revert v1 v3"), deleted}, "d1", block.ErrStale, "v3 d1d2; v4 d1d2 d1d3"},
		"purged":           {changes{given("delete v1")}, "d1", block.ErrStale, "v3 d1d2; v4 d1d2 d1d3"},
		"an unknown disk":  {changes{deleted}, "d9", block.ErrNotFound, all},
		"no disk":          {changes{deleted}, "", block.ErrStale, all},
	} {
		t.Run(name, func(t *testing.T) {
			l := append(c.changes, madeBy(snapshotSchedule, "v4")).to(newRevertLab(t))
			if got := placements(l.preview(reclaimOf("v1", c.disk), c.err)); got != c.left {
				t.Fatalf("%q are left, want %q", got, c.left)
			}
			if c.err == nil {
				l.once(reclaimOf("v1", c.disk))
			}
		})
	}
}

func TestReclaimFencesAndWakesThePrimary(t *testing.T) {
	for name, c := range map[string]struct {
		change        func(revertLab)
		disk, primary string
	}{
		"another disk":           {given("grant v1 node=n3"), "d2", "n3"},
		"a lost disk":            {given("mark lost d2"), "d2", "n1"},
		"its own disk":           {given(), "d1", "n2"},
		"the next disk is lost":  {given("mark lost d2"), "d1", "n3"},
		"the next node is down":  {func(l revertLab) { l.View().outages = l.View().outages.Set("n2", &metapb.Outage{}) }, "d1", "n3"},
		"its own replica is out": {given("leave v1 d3", "grant v1 node=n3"), "d2", "n1"},
		"no node is better":      {given("mark lost d2", "mark lost d3"), "d1", "n1"},
	} {
		t.Run(name, func(t *testing.T) {
			l := changes{applying(releaseOf("v4"), softDeleteOf("v1")), c.change}.to(newRevertLab(t))
			old := l.db()
			after, r := l.View().step(l.View().Index()+1, reclaimOf("v1", c.disk))
			now := after.lookup(old.id)
			if g := now.grant; g.Node != c.primary || g.Generation <= old.grant.Generation || !isOut(now.record(id(c.disk))) || !after.Reclaimable(old.id) {
				t.Errorf("the grant is %v, and the members are %v", g, now.records)
			}
			if e := r.Events; len(e) != 2 || e[0].Node != c.primary || e[0].Routine || e[1].VolumeId != id("v4") || !e[1].Routine {
				t.Errorf("the events are %v", e)
			}
			if !slices.ContainsFunc(after.Map(old.id).Replicas, (*metapb.Replica).GetLeftover) || now.Policy.Replicas != 1 || now.Wanted().Replicas != 2 {
				t.Errorf("the map is %v", after.Map(old.id))
			}
		})
	}
}

func TestReleaseRules(t *testing.T) {
	standby := func(t *testing.T) revertLab { return newStandbyLab(t).applyFirst().revertLab }
	for name, c := range map[string]struct {
		lab      func(*testing.T) revertLab
		change   func(revertLab)
		snapshot string
		err      error
	}{
		"a snapshot":              {newRevertLab, given(), "v4", nil},
		"a volume":                {newRevertLab, given(), "v1", block.ErrInvalid},
		"an unknown one":          {newRevertLab, given(), "v9", block.ErrNotFound},
		"a pending one":           {newRevertLab, given("cut v5 of=v1 name=x snapshot"), "v5", block.ErrUnavailable},
		"a scheduled one":         {newRevertLab, madeBy(snapshotSchedule, "v4"), "v4", block.ErrInvalid},
		"a member":                {newReadyGroupLab, given(), "v4", block.ErrInvalid},
		"a standby's":             {standby, given(), "v2", block.ErrInUse},
		"a restore's old content": {newOverwriteLab, given(), "v5", block.ErrInUse},
	} {
		t.Run(name, func(t *testing.T) {
			l := changes{c.change}.to(c.lab(t))
			if got := l.preview(releaseOf(c.snapshot), c.err).Reclaimable(volumeID(c.snapshot)); got != (c.err == nil) {
				t.Errorf("reclaimable: %t", got)
			}
		})
	}
}

func TestPurgeTakesReleasedSnapshotsOnlyForSpace(t *testing.T) {
	l, purge := newRevertLab(t), purgeOf("v1", deletionTime)
	l.once(releaseOf("v3"), softDeleteOf("v1"))
	l.leaves(purge, nil, "v2 v3 v4")
	purge.GetUndo().GetPurge().WithSnapshots = true
	l.leaves(purge, nil, "v2 v4")
}

func TestPurgeTakesUnusedSnapshotsAtLevel11(t *testing.T) {
	l, purge := newRevertLab(t), purgeOf("v1", deletionTime)
	changes{ofBackup("v4", false), applying(softDeleteOf("v1"))}.to(l)
	purge.GetUndo().GetPurge().WithSnapshots, purge.Level = true, 11
	l.leaves(purge, nil, "v2 v3")
}

func TestReleaseRulesAreAnInvariant(t *testing.T) {
	grouped := func(s *volume) { s.Source.Group = &metapb.SnapshotGroup{} }
	for name, row := range map[string]struct {
		change func(*volume)
		valid  bool
	}{
		"a snapshot":           {func(*volume) {}, true},
		"a volume":             {func(s *volume) { s.Snapshot = false }, false},
		"a pending snapshot":   {func(s *volume) { s.Source.Pending = true }, false},
		"in a user's group":    {grouped, false},
		"in a scheduled group": {func(s *volume) { grouped(s); s.Schedules = &metapb.Schedules{MadeBy: backupSchedule} }, true},
	} {
		v := newRevertLab(t).View()
		s := v.lookupText(id("v4"))
		s.Released = true
		if row.change(s); (checkReclaim(v, s) == nil) != row.valid {
			t.Errorf("%s may be released: %t", name, !row.valid)
		}
	}
}

func TestPurgeTakesASnapshotWhoseDetachIsUnconfirmed(t *testing.T) {
	l, purge := newRevertLab(t), purgeOf("v1", deletionTime)
	changes{ofBackup("v4", true), given("attach a2 v4 read-only", "detach v4 a2"), applying(softDeleteOf("v1"))}.to(l)
	purge.GetUndo().GetPurge().WithSnapshots = true
	l.leaves(purge, nil, "v2 v3")
	purge.Level = 11
	l.leaves(purge, nil, "v2 v3 v4")
}

func TestDeletionCancelsScheduledSnapshots(t *testing.T) {
	alone := changes{given("cut v5 of=v1 name=s snapshot")}.to(newRevertLab(t))
	for left, l := range map[string]revertLab{"(v1) v2 v3 v4": alone, "(v1) v2 v3": newGroupLab(t).revertLab} {
		deletion := softDeleteOf("v1")
		l.preview(deletion, block.ErrInUse)
		changes{madeBy(backupSchedule, "v4"), madeBy(backupSchedule, "v5")}.to(l)
		l.leaves(deletion, nil, left)
		deletion.Level = 11
		l.preview(deletion, block.ErrInUse)
	}
}

func TestJobOfADeletedVolumeCanOnlyBeAbandoned(t *testing.T) {
	l := changes{ofBackup("v4", true), applying(softDeleteOf("v1"))}.to(newRevertLab(t))
	l.edit("v1").Schedules.Backup.Timing = &metapb.ScheduleTiming{Schedule: "1h"}
	fail := &metapb.ScheduleCommand_Fail{Message: "lost"}
	step := &metapb.ScheduleCommand{VolumeId: id("v1"), Kind: backupSchedule, Step: &metapb.ScheduleCommand_Fail_{Fail: fail}}
	c := &metapb.Command{Level: 12, Kind: &metapb.Command_Schedule{Schedule: step}}
	l.preview(c, block.ErrPrecondition)
	if fail.Abandon = true; l.preview(c, nil).backingUp(l.View().lookupText(id("v4"))) {
		t.Error("the job still runs")
	}
	c.Level = 11
	l.preview(c, block.ErrPrecondition)
}

func TestPurgeRemembersTheGroupFromLevel12(t *testing.T) {
	l := changes{ofBackup("v4", false), ofBackup("v5", false), applying(softDeleteOf("v1"))}.to(newReadyGroupLab(t))
	l.rejects(reclaimOf("nonsense", ""), block.ErrInvalid)
	purge := purgeOf("v1", deletionTime)
	purge.GetUndo().GetPurge().WithSnapshots = true
	for level, want := range map[uint32]string{11: "", 12: id("c2")} {
		purge.Level = level
		if job := l.preview(purge, nil).lookupText(id("v2")).lastBackup(); job.GroupId != want {
			t.Errorf("after a purge at level %d, the other member's job is %v", level, job)
		}
	}
	l.once(reclaimOf("v4", ""), releaseOf("v6"))
}

// Every state and transition of a random walk is checked against the invariants.
func TestRandomReclaimsKeepTheInvariants(t *testing.T) {
	t.Parallel()
	commands := []*metapb.Command{
		softDeleteOf("v1"), softDeleteOf("v1"), undeleteOf("v1"), releaseOf("v3"), releaseOf("v4"), reclaimOf("v3", ""),
		reclaimOf("v1", "d1"), reclaimOf("v1", "d2"), reclaimOf("v1", "d3"),
	}
	lines := []string{
		"grant v1", "takeover v1 members=(d1:in:b1/p1/i1, d2:in:b1/p1/i2, d3:in:b1/p1/i3)", "leave v1 d2", "leave v4 d3", "scrub v1",
		"plan v1 from=d2 to=d3 runs=0", "plan v1 to=d1 runs=(0, 1)", "set v1 replicas=3", "set v1 replicas=1", "set v1 durability=write-through",
		"revert v1 v4", "take-cut v4 v1 as=NEXT", "finish-cut v4 v1", "cut v6 of=v4 name=y", "delete v6", "mark lost d3",
	}
	shrunk := 0
	for seed := range uint64(20) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			l, rng := newRevertLab(t), rand.New(rand.NewPCG(seed, 0))
			for range 30 {
				l.try(strings.ReplaceAll(lines[rng.IntN(len(lines))], "NEXT", fmt.Sprint(l.db().grant.Generation+1)))
				if c := commands[rng.IntN(len(commands))]; l.apply(c).Changed && c.GetUndo().GetReclaim().GetDiskId() != "" {
					shrunk++
				}
			}
			if l.snapshot() != "same true\n" {
				t.Error("the state does not survive its encoding")
			}
		})
	}
	if shrunk == 0 {
		t.Error("no replica was reclaimed")
	}
}
