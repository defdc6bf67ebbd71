package schedule

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/jobs"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// labelOf returns the label of a schedule's backups. Each backup policy has its own, so that a
// volume which passes to another schedule loses none of the backups that the former one has kept.
func labelOf(p metapb.SchedulePolicy) string {
	if p.From == nil {
		return jobs.ScheduleLabel
	}
	return fmt.Sprintf("%s/%s/%d", jobs.ScheduleLabel, strings.ToLower(p.From.Origin().String()), p.From.GetCreatedAt())
}

// tier keeps the newest good backup of each of the latest periods that have one. Periods without
// one do not count, so a gap in the history expires nothing.
type tier struct {
	periods int
	start   func(time.Time) time.Time // of the period that has a time in UTC
	served  map[time.Time]int         // by start: the most members of a kept backup's group
}

func tiersOf(p metapb.SchedulePolicy) []tier {
	daysBefore := func(t time.Time, days int) time.Time {
		return time.Date(t.Year(), t.Month(), t.Day()-days, 0, 0, 0, 0, time.UTC)
	}
	return []tier{
		{p.Daily, func(t time.Time) time.Time { return daysBefore(t, 0) }, map[time.Time]int{}},
		{p.Weekly, func(t time.Time) time.Time { return daysBefore(t, int(t.Weekday())) }, map[time.Time]int{}},
		{p.Monthly, func(t time.Time) time.Time { return daysBefore(t, t.Day()-1) }, map[time.Time]int{}},
	}
}

// keeps must see the backups newest first. It also keeps an older backup of a period if more members
// of its group have a good one, as they do, and damaged backups that are newer than the good one.
func (t tier) keeps(b *backup.Backup, members int) bool {
	start := t.start(b.TakenAt.UTC())
	most, served := t.served[start]
	if served && members <= most || !served && len(t.served) >= t.periods {
		return false
	}
	if isGood(b) {
		t.served[start] = members
	}
	return true
}

func isGood(b *backup.Backup) bool { return b.State == backup.Finished && !b.Suspect }

// goodMembers counts the good backups of each group that omitted no volume, by the group's id.
func goodMembers(list []backup.Backup) map[string]int {
	members := map[string]int{}
	for _, b := range list {
		if b.GroupID != "" && b.GroupOmitted == 0 && isGood(&b) {
			members[b.GroupID]++
		}
	}
	return members
}

// expiredBackups returns the ids of the backups that retention deletes, newest first. It considers
// only the schedule's backups up to newest, and spares those written after cutoff. Suspect and
// unfinished backups do not count towards the numbers to keep.
func expiredBackups(list []backup.Backup, newest backup.Backup, p metapb.SchedulePolicy, cutoff time.Time) (ids []string) {
	label := labelOf(p)
	own := slices.DeleteFunc(slices.Clone(list), func(b backup.Backup) bool {
		family, _, _ := strings.Cut(b.Schedule, "/")
		covered := b.Schedule == label || family == jobs.ScheduleLabel && (p.Adopted || b.State == backup.Unfinished)
		return !covered || b.State == backup.Unreadable || b.ClusterID != newest.ClusterID || b.VolumeID != newest.VolumeID || b.TakenAt.After(newest.TakenAt)
	})
	slices.SortStableFunc(own, func(a, b backup.Backup) int { return b.TakenAt.Compare(a.TakenAt) })
	good, tiers, members := 0, tiersOf(p), goodMembers(list)
	for _, b := range own {
		kept := good < p.Keep
		for _, t := range tiers {
			kept = t.keeps(&b, members[b.GroupID]) || kept
		}
		surplus := !kept || b.State == backup.Unfinished
		if surplus && b.ID != newest.ID && !b.StartedAt.After(cutoff) && !b.FinishedAt.After(cutoff) {
			ids = append(ids, b.ID)
		}
		if isGood(&b) {
			good++
		}
	}
	return ids
}
