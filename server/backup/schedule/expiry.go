package schedule

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// labelOf returns the label of a schedule's backups. Each backup policy has its own, so that a
// volume which passes to another schedule loses none of the backups that the former one has kept.
func labelOf(p metapb.SchedulePolicy) string {
	if p.From == nil {
		return jobs.ScheduleLabel
	}
	return fmt.Sprintf("%s/%s/%d", jobs.ScheduleLabel, strings.ToLower(p.From.Origin().String()), p.From.GetCreatedAt())
}

// madeBySchedule reports whether a backup has the label of any schedule.
func madeBySchedule(b backup.Backup) bool {
	family, _, _ := strings.Cut(b.Schedule, "/")
	return family == jobs.ScheduleLabel
}

// ageLimit tells which backups are old enough to expire.
type ageLimit struct {
	of    jobs.Age
	least time.Duration
}

// tier keeps the last good backup of each of the latest periods that have one. Periods without
// one do not count, so a gap in the history expires nothing.
type tier struct {
	periods int
	length  time.Duration             // of the shortest period
	start   func(time.Time) time.Time // of the period that has a time in UTC
	served  map[time.Time]int         // by start: the most members of a kept backup's group
}

func tiersOf(p metapb.SchedulePolicy) []tier {
	daysBefore := func(t time.Time, days int) time.Time {
		return time.Date(t.Year(), t.Month(), t.Day()-days, 0, 0, 0, 0, time.UTC)
	}
	return []tier{
		{p.Daily, units.Day, func(t time.Time) time.Time { return daysBefore(t, 0) }, map[time.Time]int{}},
		{p.Weekly, 7 * units.Day, func(t time.Time) time.Time { return daysBefore(t, int(t.Weekday())) }, map[time.Time]int{}},
		{p.Monthly, 28 * units.Day, func(t time.Time) time.Time { return daysBefore(t, t.Day()-1) }, map[time.Time]int{}},
	}
}

// keeps must see the latest date first. It also keeps an older backup of a period if more members
// of its group have a good one, as they do, and damaged backups that are newer than the good one.
func (t tier) keeps(b *backup.Backup, members int, age time.Duration) bool {
	start := t.start(b.TakenAt.UTC())
	most, served := t.served[start]
	// A clock that jumps adds periods, but cannot make a backup older.
	displaced := len(t.served) >= t.periods && age >= time.Duration(t.periods-1)*t.length
	if served && members <= most || !served && displaced {
		return false
	}
	if b.Good() {
		t.served[start] = members
	}
	return true
}

// goodMembers counts the good backups of each group that omitted no volume, by the group's id.
func goodMembers(list []backup.Backup) map[string]int {
	members := map[string]int{}
	for _, b := range list {
		if b.GroupID != "" && b.GroupOmitted == 0 && b.Good() {
			members[b.GroupID]++
		}
	}
	return members
}

// keptByTiers returns the ids of a volume's backups that its tiers keep. Periods are a matter of the
// calendar, so dates decide here, but only about what is kept besides the newest backups.
func keptByTiers(newestFirst []backup.Backup, p metapb.SchedulePolicy, members map[string]int, age jobs.Age) map[string]bool {
	kept, byDate := map[string]bool{}, slices.Clone(newestFirst)
	slices.SortStableFunc(byDate, func(a, b backup.Backup) int { return b.TakenAt.Compare(a.TakenAt) })
	for _, t := range tiersOf(p) {
		for _, b := range byDate {
			if t.periods > 0 && b.TakenAt.After(newestFirst[0].TakenAt) { // misdated, so it must take no period
				kept[b.ID] = true
				continue
			}
			kept[b.ID] = t.keeps(&b, members[b.GroupID], age(b)) || kept[b.ID]
		}
	}
	return kept
}

// expiredBackups returns the ids of the backups that retention deletes, newest first. It considers
// only the schedule's backups up to newest, and spares young ones. Suspect and unfinished backups do
// not count towards the numbers to keep. The last good backup of each claim stays, because a restore
// by name would otherwise go back to the claim's previous volume.
func expiredBackups(list []backup.Backup, newest backup.Backup, p metapb.SchedulePolicy, age ageLimit) (ids []string) {
	own := slices.DeleteFunc(slices.Clone(list), func(b backup.Backup) bool {
		return b.State == backup.Unreadable || b.ClusterID != newest.ClusterID || b.VolumeID != newest.VolumeID
	})
	label, later := labelOf(p), map[string]bool{}
	for _, b := range backup.After(own, newest) {
		later[b.ID] = true
	}
	backup.Sort(own)
	slices.Reverse(own)
	own = slices.DeleteFunc(own, func(b backup.Backup) bool {
		covered := b.Schedule == label || madeBySchedule(b) && (p.Adopted || b.State == backup.Unfinished)
		return !covered || later[b.ID]
	})
	good, inTiers := 0, keptByTiers(own, p, goodMembers(list), age.of)
	claims := map[string]bool{"": true}
	for _, b := range own {
		lastOfClaim := b.Good() && !claims[b.Claim()]
		surplus := good >= p.Keep && !inTiers[b.ID] && !lastOfClaim || b.State == backup.Unfinished
		if surplus && b.ID != newest.ID && age.of(b) >= age.least {
			ids = append(ids, b.ID)
		}
		if b.Good() {
			good, claims[b.Claim()] = good+1, true
		}
	}
	return ids
}
