package schedule

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// wantFailure checks whether a survey has logged that it cannot delete a backup, and why.
func (w *surveyed) wantFailure(reason string) {
	w.Helper()
	if _, why, failed := strings.Cut(w.log.String(), "cannot delete"); failed != (reason != "") || !strings.Contains(why, reason) {
		w.Errorf("want the failure %q in the log: %s", reason, w.log)
	}
}

// wantFindings compares the findings of a new survey, each as "VOLUME KIND".
func (w *surveyed) wantFindings(want ...string) {
	w.Helper()
	w.survey()
	var got []string
	for _, f := range w.report().GetFindings() {
		got = append(got, fmt.Sprint(jobs.VolumeOf(w.state.View(), f.GetVolumeId()).GetName(), " ", f.GetKind()))
	}
	if slices.Sort(got); !slices.Equal(got, want) {
		w.Fatalf("the findings are %q, want %q: %v", got, want, w.report().GetFindings())
	}
}

// addOrders creates a volume for the claim shop/orders.
func (w *world) addOrders(name string) *metapb.Volume {
	vol := w.add(&metapb.CreateVolume{Name: name, Claim: &metapb.Claim{Namespace: "shop", Name: "orders"}})
	w.pass(0)
	return vol
}

// store adds a backup that no schedule of this cluster makes now.
func (w *world) store(vol *metapb.Volume, change func(*backup.Snapshot)) backup.Backup {
	s := backup.Snapshot{
		ClusterID: w.state.View().Cluster().GetClusterId(), VolumeID: vol.GetId(), SnapshotID: block.NewUUID().String(), TakenAt: w.now, Size: 4096,
		ClaimNamespace: vol.GetClaim().GetNamespace(), ClaimName: vol.GetClaim().GetName(),
	}
	if change != nil {
		change(&s)
	}
	return testkit.Must(testkit.Must(backup.OpenOrCreate(w.Context(), w.targets["default"].Target)).Create(w.Context(), s, oneBlock{}, backup.CreateOptions{}))
}

func TestSurveyFindsVolumesThatDroppedOut(t *testing.T) {
	w := newSurveyed(t)
	w.create("opted out", &metapb.Policy{BackupPolicy: metapb.Policy_NO_BACKUP_POLICY})
	w.create("scheduled", &metapb.Policy{BackupSchedule: "@monthly"})
	db := w.addClaim("shop", "db", nil)
	w.add(&metapb.CreateVolume{Name: "snapshot", Source: db.GetId(), Snapshot: true})
	w.store(w.create("manual", nil), nil)
	w.setPolicy("shop", "1h", 0)
	w.wantFindings()
	w.passHours(1)
	w.deletePolicy("shop") // as a quorum recovery may lose it
	w.wantFindings("db DROPPED_OUT")

	w.check(os.Rename(w.targets["default"].URL, w.targets["default"].URL+".unmounted"))
	w.wantFindings("db DROPPED_OUT")
}

func TestSurveyTriesTheRestoreByName(t *testing.T) {
	w := newSurveyed(t)
	w.setPolicy("", "1h", 0)
	old := w.addOrders("old")
	w.store(&metapb.Volume{Id: "of another cluster", Claim: old.GetClaim()}, func(s *backup.Snapshot) { s.ClusterID = "staging" })
	w.wantFindings()
	w.passHours(1)
	w.wantFindings()

	w.delete(old.GetId())
	empty := w.addOrders("empty")
	w.wantFindings("empty OTHER_VOLUME")
	w.passHours(1)
	w.wantFindings("empty REFUSED")
	if refusal := w.report().GetFindings()[0].GetRefusal(); !strings.Contains(refusal, old.GetId()) || !strings.Contains(refusal, "restoreIgnore") {
		t.Errorf("the refusal is %q", refusal)
	}
	w.changePolicy(&metapb.SetBackupPolicyRequest{ExpirePurged: new(int64(time.Hour))})
	w.survey()
	w.wantFindings()

	w.store(empty, func(s *backup.Snapshot) { s.TakenAt = w.now.Add(month) })
	w.wantFindings("empty MISDATED")
}

func TestSurveyPauses(t *testing.T) {
	w := newSurveyed(t)
	surveysAfter := func(d time.Duration, want bool) {
		t.Helper()
		if w.wait(d); (w.report().GetSurveyedAt() == w.now.UnixNano()) != want {
			t.Fatalf("after %v, a survey is %t", d, !want)
		}
	}
	surveysAfter(0, true)
	surveysAfter(checkEvery-time.Second, false)
	surveysAfter(time.Second, true)
	w.create("db", nil)
	surveysAfter(minSurveyPause-time.Second, false)
	surveysAfter(time.Second, true)
	w.tick()
	surveysAfter(minSurveyPause, false)
}

func TestPolicySkipsTemporaryClaimsOnlyOnRequest(t *testing.T) {
	w := newWorld(t)
	w.unchecked = true
	w.setPolicy("", "1h", 0)
	w.setPolicy("shop", "1h", 0)
	scratch, db := w.addClaim("shop", "scratch", nil), w.addClaim("shop", "db", nil)
	scratch.ClaimState = &metapb.ClaimState{Temporary: true}
	for _, skip := range []*bool{nil, new(true), nil, new(false)} {
		w.changePolicy(&metapb.SetBackupPolicyRequest{Namespace: "shop", SkipTemporary: skip, Changes: &metapb.Policy{BackupKeep: 3}})
		want := !w.state.View().Schedule(db, backups).From.GetSkipTemporary()
		if skip != nil && *skip == want || (w.stateOf(scratch, backups) != nil) != want || w.stateOf(db, backups) == nil {
			t.Errorf("after %v, the temporary claim has the state %v", skip, w.stateOf(scratch, backups))
		}
	}
}

// purgedCase is a volume with three backups of a policy that expires those of purged volumes after
// a day. Unless a row says otherwise, the volume is then purged, and two days pass.
type purgedCase struct {
	*surveyed
	db    *metapb.Volume
	list  []backup.Backup
	purge func()
	wait  time.Duration
	fails string // a part of the logged error
}

// untilLastIs returns the wait after which the next survey finds the last backup at an age.
func (c *purgedCase) untilLastIs(age time.Duration) time.Duration {
	return c.list[2].TakenAt.Add(age - checkEvery).Sub(c.now)
}

func (c *purgedCase) setMinAge(age time.Duration) {
	guarded := c.targets["default"]
	guarded.MinAge = age
	c.targets["default"] = guarded
}

func (w *surveyed) beforeView(do func()) {
	w.surveyor.View = func() *metadata.View { do(); return w.state.View() }
}

// record returns the path of one of a backup's records.
func (w *world) record(b backup.Backup, kind string) string {
	return filepath.Join(w.targets["default"].URL, "backups", strings.Replace(b.ID, "-", "/", 1)+"."+kind)
}

func (w *world) damage(b backup.Backup) {
	w.removeSummary(b)
	w.check(errors.Join(os.WriteFile(w.record(b, "manifest"), []byte("x"), 0o600), os.WriteFile(w.record(b, "start"), []byte("x"), 0o600)))
}

func TestExpiryOfPurgedVolumes(t *testing.T) {
	set := func(request *metapb.SetBackupPolicyRequest) func(*purgedCase) {
		return func(c *purgedCase) { c.changePolicy(request) }
	}
	for name, row := range map[string]struct {
		change func(*purgedCase)
		left   int // of the volume's backups
	}{
		"no exception":              {func(*purgedCase) {}, 0},
		"the setting is off":        {set(&metapb.SetBackupPolicyRequest{ExpirePurged: new(int64(0))}), 3},
		"the target has changed":    {set(&metapb.SetBackupPolicyRequest{Changes: &metapb.Policy{BackupTarget: "other"}}), 3},
		"the last is too young":     {func(c *purgedCase) { c.wait = 23 * time.Hour }, 3},
		"the period has just ended": {func(c *purgedCase) { c.wait = c.untilLastIs(units.Day) }, 0},
		"the clock has jumped":      {func(c *purgedCase) { c.tick() }, 3},
		"the volume lives":          {func(c *purgedCase) { c.purge = func() {} }, 3},
		"it can be undeleted": {func(c *purgedCase) {
			c.purge = func() {
				c.must(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: c.db.Id, PurgeAt: 1}}})
			}
		}, 3},
		"the metadata has lost it": {func(c *purgedCase) {
			c.purge = func() {
				before := c.state.View().Index()
				c.delete(c.db.Id)
				c.state.Restore(c.state.View().WithoutTombstonesAfter(before))
			}
		}, 3},
		"another policy made them": {func(c *purgedCase) {
			c.deletePolicy("")
			c.changePolicy(&metapb.SetBackupPolicyRequest{Changes: &metapb.Policy{BackupSchedule: "1h"}, ExpirePurged: new(int64(time.Hour))})
		}, 3},
		"retention is suspended": {func(c *purgedCase) {
			c.delete(c.db.Id)
			c.state.Restore(testkit.Must(metadata.NewEpoch(c.state.View(), metadata.Epoch{Number: 1, Keep: []string{"n1"}})))
		}, 3},
		"the minimum age":           {func(c *purgedCase) { c.setMinAge(7 * units.Day) }, 3},
		"the minimum age has ended": {func(c *purgedCase) { c.setMinAge(7 * units.Day); c.wait = c.untilLastIs(7 * units.Day) }, 0},
		"the setting ends after the first deletion": {func(c *purgedCase) {
			c.beforeView(func() {
				if len(c.backups()) == 2 {
					c.changePolicy(&metapb.SetBackupPolicyRequest{ExpirePurged: new(int64(0))})
				}
			})
		}, 2},
		"one is deleted during the survey": {func(c *purgedCase) {
			c.fails = "not found"
			watch := c.watch("default")
			c.beforeView(func() {
				if len(watch.catalog.Volumes()) > 0 {
					c.check(os.RemoveAll(c.record(c.list[0], "start")))
				}
			})
		}, 2},
		"the first is unreadable":             {func(c *purgedCase) { c.damage(c.list[0]); c.fails = "repair or delete it first" }, 2},
		"the same, and the last is too young": {func(c *purgedCase) { c.damage(c.list[0]); c.wait = 23 * time.Hour }, 3},
		"one has become unreadable since the listing": {func(c *purgedCase) {
			c.survey()
			c.damage(c.list[0])
		}, 3},
		"one is being restored": {func(c *purgedCase) {
			c.add(&metapb.CreateVolume{Name: "copy", Load: &metapb.Load{Origin: "backup " + c.list[1].ID}})
		}, 2},
		"a later one was made by hand": {func(c *purgedCase) { c.skip(time.Minute); c.store(c.db, nil) }, 1},
		"an earlier one would be restored": {func(c *purgedCase) {
			c.store(c.db, func(s *backup.Snapshot) { s.TakenAt = time.Unix(1, 0) })
		}, 2},
		"another cluster made one": {func(c *purgedCase) {
			c.store(c.db, func(s *backup.Snapshot) { s.ClusterID, s.Schedule, s.ClaimName = "other", c.list[0].Schedule, "other" })
		}, 1},
		"the claim's new volume has no backup": {func(c *purgedCase) { c.addOrders("new") }, 3},
		"its backup is unfinished":             {func(c *purgedCase) { c.unfinish(c.store(c.addOrders("new"), nil)) }, 3},
		"its backup is suspect":                {func(c *purgedCase) { c.skip(time.Minute); c.suspect(c.store(c.addOrders("new"), nil)) }, 3},
		"its backup lacks an object": {func(c *purgedCase) {
			c.skip(time.Minute)
			c.removeObjects(c.store(c.addOrders("new"), nil))
		}, 3},
		"the last is suspect": {func(c *purgedCase) { c.check(os.WriteFile(c.record(c.list[2], "suspect"), nil, 0o600)) }, 0},
		"a later one made by hand is suspect": {func(c *purgedCase) {
			c.skip(time.Minute)
			c.check(os.WriteFile(c.record(c.store(c.db, nil), "suspect"), nil, 0o600))
		}, 2},
		"the claim's new volume is temporary": {func(c *purgedCase) {
			c.changePolicy(&metapb.SetBackupPolicyRequest{SkipTemporary: new(true)})
			vol := c.addOrders("new")
			record := &metapb.RecordClaimRequest{VolumeId: vol.Id, Version: jobs.VolumeOf(c.state.View(), vol.Id).Version, Claim: vol.Claim, Uid: "u", Temporary: true}
			c.must(&metapb.Command{Kind: &metapb.Command_Undo{Undo: &metapb.UndoCommand{Kind: &metapb.UndoCommand_RecordClaim{RecordClaim: record}}}})
		}, 0},
		"the claim's new volume has one": {func(c *purgedCase) { c.skip(time.Minute); c.store(c.addOrders("new"), nil) }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			c := &purgedCase{surveyed: newSurveyed(t), wait: 2 * units.Day}
			c.changePolicy(&metapb.SetBackupPolicyRequest{Changes: &metapb.Policy{BackupSchedule: "1h"}, ExpirePurged: new(int64(units.Day))})
			c.db = c.addOrders("db")
			c.passHours(3)
			c.list, c.purge = c.backups(), func() { c.delete(c.db.Id) }
			row.change(c)
			c.purge()
			c.skip(c.wait)
			c.survey()
			c.wantFailure(c.fails)
			if left := slices.DeleteFunc(c.backups(), func(b backup.Backup) bool { return b.VolumeID != c.db.Id && b.ID != c.list[0].ID }); len(left) != row.left {
				t.Errorf("%d backups are left, want %d", len(left), row.left)
			}
		})
	}
}

func TestFailedDeletionKeepsOnlyTheBackupsOfItsVolume(t *testing.T) {
	for failing := range 2 {
		w := newSurveyed(t)
		w.changePolicy(&metapb.SetBackupPolicyRequest{Changes: &metapb.Policy{BackupSchedule: "1h"}, ExpirePurged: new(int64(units.Day))})
		volumes := []*metapb.Volume{w.create("a", nil), w.create("b", nil)}
		w.passHours(3)
		broken := w.backups()[slices.IndexFunc(w.backups(), func(b backup.Backup) bool { return b.VolumeID == volumes[failing].Id })]
		group, _, _ := strings.Cut(broken.ID, "-")
		markers := filepath.Join(w.targets["default"].URL, "collecting", group)
		w.check(errors.Join(os.RemoveAll(markers), os.MkdirAll(filepath.Dir(markers), 0o700), os.WriteFile(markers, nil, 0o600)))
		w.delete(volumes[0].Id)
		w.delete(volumes[1].Id)
		w.skip(2 * units.Day)
		w.survey()
		w.wantFailure("not all of its space is free")
		left := w.backups()
		if len(left) == 0 || slices.ContainsFunc(left, func(b backup.Backup) bool { return b.VolumeID != broken.VolumeID }) {
			t.Errorf("with a failure for volume %d, these backups are left: %v", failing, left)
		}
	}
}

// The other member's last backup is of no use without that of the purged volume.
func TestExpiryOfPurgedSparesTheLastGroup(t *testing.T) {
	w := newSurveyed(t)
	w.changePolicy(&metapb.SetBackupPolicyRequest{Changes: &metapb.Policy{BackupSchedule: "1h"}, ExpirePurged: new(int64(units.Day))})
	db, log := w.create("db", &metapb.Policy{ScheduleGroup: "app"}), w.create("log", &metapb.Policy{ScheduleGroup: "app"})
	for range 3 {
		w.passInGroup(time.Hour)
	}
	w.delete(db.Id)
	w.skip(2 * units.Day)
	w.survey()
	left := slices.DeleteFunc(w.backups(), func(b backup.Backup) bool { return b.VolumeID != db.Id })
	if len(left) != 1 || left[0].GroupID != w.stateOf(log, backups).GetLast().GetGroupId() {
		t.Errorf("these backups are left: %v", left)
	}
}
