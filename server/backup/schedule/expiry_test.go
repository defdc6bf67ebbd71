package schedule

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

func backupAt(at time.Time) backup.Backup {
	return backup.Backup{ID: at.UTC().Format("2006-01-02 15:04"), State: backup.Finished, Snapshot: backup.Snapshot{Schedule: jobs.ScheduleLabel, TakenAt: at}}
}

// olderThan lets every backup up to a moment expire, an hour later.
func olderThan(cutoff time.Time) ageLimit {
	return ageLimit{jobs.AgeIn(metadata.New().View(), cutoff.Add(time.Hour)), time.Hour}
}

// retain adds a backup and runs retention.
func retain(stored []backup.Backup, b backup.Backup, p metapb.SchedulePolicy) []backup.Backup {
	stored = append(stored, b)
	expired := expiredBackups(stored, b, p, olderThan(b.TakenAt))
	return slices.DeleteFunc(stored, func(b backup.Backup) bool { return slices.Contains(expired, b.ID) })
}

func goodIDs(list []backup.Backup) (ids []string) {
	for _, b := range list {
		if b.Good() {
			ids = append(ids, b.ID)
		}
	}
	return ids
}

// promised selects from all good backups that were ever made, oldest first.
func promised(history []backup.Backup, p metapb.SchedulePolicy) []string {
	ids := map[string]bool{}
	keep := func(n int, period func(backup.Backup) string) {
		last := map[string]string{}
		for _, b := range history {
			last[period(b)] = b.ID
		}
		for _, id := range slices.Sorted(maps.Values(last))[max(len(last)-n, 0):] {
			ids[id] = true
		}
	}
	keep(p.Keep, func(b backup.Backup) string { return b.ID })
	keep(p.Daily, func(b backup.Backup) string { return b.ID[:len("2006-01-02")] })
	keep(p.Weekly, func(b backup.Backup) string { return fmt.Sprint(b.TakenAt.UTC().AddDate(0, 0, 1).ISOWeek()) })
	keep(p.Monthly, func(b backup.Backup) string { return b.ID[:len("2006-01")] })
	return slices.Sorted(maps.Keys(ids))
}

// Retention after every backup leaves exactly what one choice from the whole history would.
func TestRetentionOverTwoYears(t *testing.T) {
	for seed := range uint64(20) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 0))
			p := metapb.SchedulePolicy{Keep: 1 + r.IntN(8), Daily: r.IntN(15), Weekly: r.IntN(9), Monthly: r.IntN(25)}
			step := time.Duration([]int{5, 12, 24, 24, 7 * 24}[r.IntN(5)]) * time.Hour
			start := time.Date(2027, 1, 1+r.IntN(365), 0, 0, 0, 0, time.UTC)
			var stored, history []backup.Backup
			for at := start; at.Before(start.AddDate(2, 0, 0)); at = at.Add(step) {
				if r.IntN(150) == 0 { // an outage
					at = at.AddDate(0, 0, r.IntN(90))
				}
				b := backupAt(at.In(time.FixedZone("", 3600*(r.IntN(27)-12))))
				switch r.IntN(20) {
				case 0:
					b.Suspect = true
				case 1:
					b.State = backup.Unfinished
				default:
					history = append(history, b)
				}
				if stored = retain(stored, b, p); r.IntN(20) > 0 {
					continue
				}
				if got, want := goodIDs(stored), promised(history, p); !slices.Equal(got, want) || len(stored) > 2*len(want)+3 {
					t.Fatalf("%+v keeps %d backups at %v; the good ones are\n%q, want\n%q", p, len(stored), at, got, want)
				}
			}
		})
	}
}

func TestTiersKeepWholeGroupsAndDamagedBackups(t *testing.T) {
	var list []backup.Backup
	for _, day := range []int{29, 30, 31, 40, 70} {
		list = append(list, backupAt(time.Date(2027, 1, day, 0, 0, 0, 0, time.UTC)))
	}
	list[0].GroupID, list[1].GroupID = "a", "b"
	list[3].Suspect = true // all that is left of February
	if got := expiredBackups(list, list[4], metapb.SchedulePolicy{Keep: 1, Monthly: 2}, olderThan(list[4].TakenAt)); !slices.Equal(got, []string{list[0].ID}) {
		t.Errorf("%q expire, want only the first", got)
	}
}
