package schedule

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

func TestExpiryByTiers(t *testing.T) {
	var list []backup.Backup
	for _, hour := range []int{1, 25, 26, 27, 73, 74} {
		b := backupAt(time.Date(2027, 1, 1, hour, 0, 0, 0, time.UTC))
		b.ID, b.GroupID, b.Suspect = fmt.Sprint(hour), fmt.Sprint(hour), hour == 27
		list = append(list, b)
	}
	for _, c := range []struct {
		daily, omitted int // volumes, from the group of hour 26
		expired        string
	}{{1, 0, "73 27 26 25 1"}, {2, 0, "73 25 1"}, {2, 1, "73 1"}, {3, 0, "73 25"}} {
		list[2].GroupOmitted = c.omitted
		if got := expiredBackups(list, list[5], metapb.SchedulePolicy{Keep: 1, Daily: c.daily}, olderThan(list[5].TakenAt)); strings.Join(got, " ") != c.expired {
			t.Errorf("%+v: got %q", c, got)
		}
	}
	list[0], list[3] = list[3], list[0]
	if got := expiredBackups(list, list[5], metapb.SchedulePolicy{Keep: 1}, olderThan(list[5].TakenAt)); strings.Join(got, " ") != "73 27 26 25 1" {
		t.Errorf("from an unsorted list: got %q", got)
	}
}

func TestExpirySparesAFormerClaimAndIgnoresTheFuture(t *testing.T) {
	var list []backup.Backup
	for i, day := range []int{1, 2, 3, 400, 40, 41} {
		b := backupAt(time.Date(2027, 1, day, 0, 0, 0, 0, time.UTC))
		b.ID, b.Position.Index = fmt.Sprint(day), uint64(i+1)
		if day < 3 {
			b.ClaimNamespace, b.ClaimName = "shop", "orders"
		}
		list = append(list, b)
	}
	for monthly, want := range []string{"40 3 1", "40 3 1", "40 1"} {
		if got := expiredBackups(list, list[5], metapb.SchedulePolicy{Keep: 1, Monthly: monthly}, olderThan(list[5].TakenAt)); strings.Join(got, " ") != want {
			t.Errorf("keeping %d months: got %q, want %q", monthly, got, want)
		}
	}
}

// The backups are in the order of the log, and each id is a day of the year. The volume keeps the last.
func TestExpiryExceptions(t *testing.T) {
	day := func(n int) time.Time { return time.Date(2027, 1, n, 0, 0, 0, 0, time.UTC) }
	claim := func(b *backup.Backup) { b.ClaimNamespace, b.ClaimName = "shop", "orders" }
	for name, row := range map[string]struct {
		days           []int
		change         func(list []backup.Backup)
		monthly, until int // until is the last day that is old enough
		expired        string
	}{
		"just old enough":           {days: []int{1, 2}, until: 1, expired: "1"},
		"misdated, without a tier":  {days: []int{400, 41}, until: 500, expired: "400"},
		"misdated, with a tier":     {days: []int{400, 41}, monthly: 1, until: 500},
		"dates decide in a tier":    {days: []int{20, 10, 41}, monthly: 2, until: 500, expired: "10"},
		"unreadable":                {days: []int{1, 2}, until: 500, change: func(l []backup.Backup) { l[0].State = backup.Unreadable }},
		"from before the claim":     {days: []int{1, 2}, until: 500, change: func(l []backup.Backup) { claim(&l[1]) }, expired: "1"},
		"a former claim's, suspect": {days: []int{1, 2}, until: 500, change: func(l []backup.Backup) { claim(&l[0]); l[0].Suspect = true }, expired: "1"},
	} {
		var list []backup.Backup
		for i, n := range row.days {
			b := backupAt(day(n))
			b.ID, b.Position.Index = fmt.Sprint(n), uint64(i+1)
			list = append(list, b)
		}
		if row.change != nil {
			row.change(list)
		}
		got := expiredBackups(list, list[len(list)-1], metapb.SchedulePolicy{Keep: 1, Monthly: row.monthly}, olderThan(day(row.until)))
		if strings.Join(got, " ") != row.expired {
			t.Errorf("%s: got %q, want %q", name, got, row.expired)
		}
	}
}

// Two later days have a backup, but a clock that has jumped may have dated them.
func TestExpiryByTiersNeedsTheAge(t *testing.T) {
	for age, want := range map[time.Duration]bool{24*time.Hour - 1: true, 24 * time.Hour: false} {
		daily, kept := tiersOf(metapb.SchedulePolicy{Daily: 2})[0], false
		for day := 3; day > 0; day-- {
			kept = daily.keeps(new(backupAt(time.Date(2027, 1, day, 0, 0, 0, 0, time.UTC))), 0, age)
		}
		if kept != want {
			t.Errorf("at the age of %v, it is kept: %t", age, kept)
		}
	}
}

func TestExpiryCountsOnlyGoodMembersOfAGroup(t *testing.T) {
	group := backup.Snapshot{GroupID: "g"}
	list := []backup.Backup{{Snapshot: group, State: backup.Finished}, {Snapshot: group, State: backup.Finished, Suspect: true}, {Snapshot: group, State: backup.Unfinished}}
	if got := goodMembers(list)["g"]; got != 1 {
		t.Errorf("%d members count", got)
	}
}

func TestExpiryDetachesOnlyBackupJobs(t *testing.T) {
	for _, c := range []struct {
		consumer                     string
		revoking, released, detached bool
	}{{metadata.BackupConsumer, false, true, true}, {"reader", false, false, false}, {"reader", true, true, false}} {
		w := newWorld(t)
		s := w.add(&metapb.CreateVolume{Name: "s", Source: w.create("db", nil).Id, Snapshot: true})
		id := testkit.Must(metapb.ParseVolumeID("id", testkit.Must(w.attach(s, c.consumer)).VolumeId))
		w.state.View().Attachments(id)[0].Revoking = c.revoking
		released := w.runner.release(t.Context(), w.state.View(), s)
		if left := w.state.View().Attachments(id); released != c.released || (len(left) == 0) != c.detached {
			t.Errorf("%+v: released %t, with the attachments %v", c, released, left)
		}
	}
}

// Each letter is a backup, the oldest first: of the volume alone, of a whole group, of a partial
// group, or of a whole group whose snapshots still exist. The volume keeps one.
func TestExpirySparesGroups(t *testing.T) {
	w := newKeepingWorld(t)
	policy := &metapb.Policy{BackupSchedule: "1h", BackupKeep: 1, ScheduleGroup: "app"}
	db, log := w.create("db", policy), w.create("log", policy)
	w.passHours(1)
	existing := jobs.VolumeOf(w.state.View(), w.stateOf(log, backups).GetLast().GetSnapshotId()).GetSource().GetGroup()
	for _, c := range []struct {
		backups string
		omitted []string // from the last backup of another member
		expired string
	}{
		{"www", nil, "10"}, {"wew", nil, "0"}, {"wwp", nil, ""}, {"wpp", nil, "1"}, {"wpw", nil, "10"}, {"aap", nil, "0"},
		{"aww", []string{"cache"}, "0"},
	} {
		existing.Omitted = c.omitted
		var list []backup.Backup
		for i, kind := range c.backups {
			b := backupAt(time.Unix(int64(i), 0))
			b.ID, b.GroupID = fmt.Sprint(i), fmt.Sprint(i)
			switch kind {
			case 'a':
				b.GroupID = ""
			case 'p':
				b.GroupOmitted = 1
			case 'e':
				b.GroupName = existing.Name
			}
			list = append(list, b)
		}
		if got := expiredSparingGroups(w.state.View(), db, list, list[2], olderThan(w.now)); strings.Join(got, "") != c.expired {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

// expiryCase is a job that has just made the third backup of a volume that keeps one. Another member
// of its group lacks the second. Rows edit the state in place.
type expiryCase struct {
	*world
	db     *metapb.Volume
	target jobs.Target
	list   []backup.Backup
	other  backup.Backup
	repair func()
}

func (c *expiryCase) backUp(vol *metapb.Volume, hour int) backup.Backup {
	about := backupAt(time.Unix(int64(hour)*3600, 0)).Snapshot
	about.ClusterID, about.VolumeID, about.SnapshotID, about.GroupID = "c", vol.Id, fmt.Sprint(hour), fmt.Sprint(hour)
	about.Size, about.BlockSize = 4096, 4096
	return testkit.Must(c.target.Create(c.Context(), about, oneBlock{}, backup.CreateOptions{}))
}

// obstruct makes calls fail in a directory of a backup's volume, until the job has ended.
func (c *expiryCase) obstruct(dir string, b backup.Backup) {
	path := filepath.Join(c.targets["default"].URL, dir, b.ID[:8])
	c.check(errors.Join(os.MkdirAll(path, 0o700), os.Rename(path, path+".aside"), os.Symlink(filepath.Base(path), path)))
	c.repair = func() { c.check(errors.Join(os.Remove(path), os.Rename(path+".aside", path))) }
}

// followPolicy replaces the volume's own settings by an equal policy, which adopts its backups.
func (c *expiryCase) followPolicy() *metapb.BackupPolicy {
	c.setPolicy("", "1h", 1)
	db := jobs.VolumeOf(c.state.View(), c.db.Id)
	db.Policy.BackupSchedule, db.Policy.BackupKeep, c.db.Policy = "", 0, db.Policy
	from := c.state.View().Schedule(db, backups).From
	db.Schedules.Backup.AdoptedBy = from.CreatedAt
	return from
}

func TestExpiryRules(t *testing.T) {
	for name, row := range map[string]struct {
		change func(*expiryCase)
		left   int
		fails  bool
	}{
		"no exception":    {func(*expiryCase) {}, 1, false},
		"the minimum age": {func(c *expiryCase) { c.target.MinAge = 7 * 24 * time.Hour }, 3, false},
		"it has passed": {func(c *expiryCase) {
			c.target.MinAge, c.runner.Clock = time.Hour, func() time.Time { return time.Now().Add(2 * time.Hour) }
		}, 1, false},
		"a backup is restored": {func(c *expiryCase) {
			c.add(&metapb.CreateVolume{Name: "copy", Load: &metapb.Load{Target: "default", Backup: c.list[0].ID}})
		}, 2, false},
		"the volume is deleted":               {func(c *expiryCase) { c.delete(c.db.Id) }, 3, false},
		"the volume is restored":              {func(c *expiryCase) { c.db.Load = &metapb.Load{} }, 3, false},
		"the schedule is off":                 {func(c *expiryCase) { c.db.Policy.BackupSchedule = "" }, 3, false},
		"the target has changed":              {func(c *expiryCase) { c.db.Policy.BackupTarget = "other" }, 3, false},
		"retention is suspended":              {func(c *expiryCase) { c.db.Schedules.Backup.RetentionSuspended = true }, 3, false},
		"it follows a policy":                 {func(c *expiryCase) { c.followPolicy() }, 1, false},
		"its policy's retention is suspended": {func(c *expiryCase) { c.followPolicy().RetentionSuspended = true }, 3, false},
		"its policy's tiers need the members": {func(c *expiryCase) {
			c.followPolicy().Settings.BackupKeepDaily = new(uint32(1))
			c.obstruct("backups", c.other)
		}, 3, true},
		"a weekly tier needs them":   {func(c *expiryCase) { c.db.Policy.BackupKeepWeekly = new(uint32(1)); c.obstruct("backups", c.other) }, 3, true},
		"a monthly tier needs them":  {func(c *expiryCase) { c.db.Policy.BackupKeepMonthly = new(uint32(1)); c.obstruct("backups", c.other) }, 3, true},
		"a tier has a whole group":   {func(c *expiryCase) { c.db.Policy.BackupKeepDaily = new(uint32(2)) }, 3, false},
		"a tier has only the newest": {func(c *expiryCase) { c.db.Policy.BackupKeepDaily = new(uint32(1)) }, 1, false},
		"it also keeps two":          {func(c *expiryCase) { c.db.Policy.BackupKeep, c.db.Policy.BackupKeepDaily = 2, new(uint32(1)) }, 2, false},
		"the listing fails":          {func(c *expiryCase) { c.db.Policy.BackupKeepDaily = new(uint32(1)); c.obstruct("backups", c.list[0]) }, 3, true},
		"a member's listing fails":   {func(c *expiryCase) { c.db.Policy.BackupKeepDaily = new(uint32(1)); c.obstruct("backups", c.other) }, 3, true},
		"only tiers need that":       {func(c *expiryCase) { c.obstruct("backups", c.other) }, 1, false},
		"a deletion fails midway":    {func(c *expiryCase) { c.obstruct("data", c.list[0]) }, 2, true},
	} {
		t.Run(name, func(t *testing.T) {
			c := &expiryCase{world: newWorld(t), repair: func() {}}
			policy := &metapb.Policy{BackupSchedule: "1h", BackupKeep: 1, BackupTarget: "default", ScheduleGroup: "app"}
			db, log := c.create("db", policy), c.create("log", policy)
			c.db, c.target.Repository = jobs.VolumeOf(c.state.View(), db.Id), testkit.Must(backup.OpenOrCreate(t.Context(), c.targets["default"].Target))
			c.list, c.other = []backup.Backup{c.backUp(db, 1), c.backUp(db, 2), c.backUp(db, 25)}, c.backUp(log, 1)
			job := &attempt{Config: &c.runner.Config, kind: backups, vol: c.db, progress: func() {}}
			row.change(c)
			err := job.expireBackups(t.Context(), c.target, c.list[2])
			c.repair()
			if left := testkit.Must(c.target.List(t.Context(), db.Id)); len(left) != row.left || (err != nil) != row.fails {
				t.Errorf("%d backups are left, want %d; error %v", len(left), row.left, err)
			}
		})
	}
}
