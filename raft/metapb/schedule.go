package metapb

import (
	"cmp"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/robfig/cron/v3"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/units"
)

// The values and limits of the policy's schedules.
const (
	// NoSchedule is how users turn a schedule off.
	NoSchedule = "none"
	// DefaultBackupTarget is the target of a policy that names none.
	DefaultBackupTarget = "default"
	// DefaultKeep is how many snapshots or backups a schedule keeps if the policy does not say.
	DefaultKeep = 7
	// MaxKeep is the most that a policy can ask to keep.
	MaxKeep = 1000
	// MinScheduleInterval is the shortest interval that the leader accepts. The policy table accepts
	// one second, for tests.
	MinScheduleInterval = time.Minute

	maxScheduleInterval = 366 * units.Day
	maxScheduleText     = 128

	scheduleChoices = `a cron expression in UTC such as "30 2 * * *" (Sunday is 0), @hourly, @daily, @weekly or @monthly, an interval from 1m to 366d such as 6h, or none`
	scheduleHint    = "M could mean months or minutes: write @monthly, 90d or 30m; CRON_TZ must be UTC: convert the hour"
)

// ScheduleKinds returns the kinds of schedule that a volume can have.
func ScheduleKinds() [2]ScheduleKind {
	return [...]ScheduleKind{ScheduleKind_SCHEDULE_SNAPSHOT, ScheduleKind_SCHEDULE_BACKUP}
}

// Text returns "snapshot" or "backup".
func (x ScheduleKind) Text() string {
	return strings.ToLower(strings.TrimPrefix(x.String(), "SCHEDULE_"))
}

// SchedulePolicy is the part of a policy that concerns one kind of schedule, with defaults applied.
type SchedulePolicy struct {
	Schedule string // empty: none
	Keep     int
	Target   string // empty for snapshots
	// Retention also keeps the last backup of so many days, weeks and months.
	Daily, Weekly, Monthly int
	From                   *BackupPolicy // nil for a volume's own schedule
	Adopted                bool          // retention also covers the backups of the volume's earlier schedules
}

// Planned reports whether a state has adopted the schedule.
func (p SchedulePolicy) Planned(state *ScheduleState) bool {
	if p.Schedule == "" {
		return state == nil
	}
	return p.Schedule == state.GetTiming().GetSchedule() && p.Target == state.GetTarget() && p.From.Origin() == state.GetOrigin() &&
		(p.From == nil || p.From.RetentionSuspended == state.GetRetentionSuspended())
}

// Schedule returns the settings of one kind of schedule. metadata.View.Schedule also considers
// backup policies.
func (x *Policy) Schedule(kind ScheduleKind) SchedulePolicy {
	if kind == ScheduleKind_SCHEDULE_SNAPSHOT {
		return SchedulePolicy{Schedule: x.GetSnapshotSchedule(), Keep: int(cmp.Or(x.GetSnapshotKeep(), DefaultKeep))}
	}
	return SchedulePolicy{
		Schedule: x.GetBackupSchedule(), Keep: int(cmp.Or(x.GetBackupKeep(), DefaultKeep)), Target: cmp.Or(x.GetBackupTarget(), DefaultBackupTarget),
		Daily: int(x.GetBackupKeepDaily()), Weekly: int(x.GetBackupKeepWeekly()), Monthly: int(x.GetBackupKeepMonthly()),
	}
}

// SetsSchedules reports whether any parameter of a schedule is set.
func (x *Policy) SetsSchedules() bool {
	return x.GetSnapshotSchedule() != "" || x.GetSnapshotKeep() != 0 || x.GetBackupSchedule() != "" || x.GetBackupKeep() != 0 ||
		x.GetBackupTarget() != "" || x.GetScheduleGroup() != "" || x.GetBackupPolicy() != 0 ||
		x.GetBackupKeepDaily() != 0 || x.GetBackupKeepWeekly() != 0 || x.GetBackupKeepMonthly() != 0
}

// ClearSchedules unsets all parameters of schedules.
func (x *Policy) ClearSchedules() {
	x.SnapshotSchedule, x.SnapshotKeep, x.BackupSchedule, x.BackupKeep, x.BackupTarget, x.ScheduleGroup = "", 0, "", 0, "", ""
	x.BackupKeepDaily, x.BackupKeepWeekly, x.BackupKeepMonthly, x.BackupPolicy = nil, nil, nil, 0
}

func (x *Policy) dropRemovedSchedules() {
	for _, schedule := range []*string{&x.SnapshotSchedule, &x.BackupSchedule, &x.ScheduleGroup} {
		if *schedule == NoSchedule {
			*schedule = ""
		}
	}
	for _, tier := range []**uint32{&x.BackupKeepDaily, &x.BackupKeepWeekly, &x.BackupKeepMonthly} {
		if *tier != nil && **tier == 0 {
			*tier = nil
		}
	}
	if x.BackupPolicy == Policy_INHERIT {
		x.BackupPolicy = 0
	}
}

// Of returns the state of one kind of schedule, or nil.
func (x *Schedules) Of(kind ScheduleKind) *ScheduleState {
	if kind == ScheduleKind_SCHEDULE_SNAPSHOT {
		return x.GetSnapshot()
	}
	return x.GetBackup()
}

// Overdue reports whether a job has not succeeded by its deadline.
func (x *ScheduleState) Overdue(now time.Time) bool {
	return x.GetTiming() != nil && now.UnixNano() > x.GetTiming().GetDeadlineAt()
}

// Schedule is a parsed cron expression or interval.
type Schedule struct {
	Interval time.Duration // 0 for a cron expression
	cron     cron.Schedule
}

// ParseSchedule reads a schedule in the spelling that a policy stores.
func ParseSchedule(text string) (Schedule, error) {
	invalid := fmt.Errorf("%w: the schedule %.40q is not %s", block.ErrInvalid, text, scheduleChoices)
	if len(text) > maxScheduleText || text != normalSchedule(text) { // upper case includes TZ=
		return Schedule{}, invalid
	}
	if d, ok := ParseDuration(strings.TrimPrefix(text, "@every ")); ok {
		if d < time.Second || d > maxScheduleInterval || d%time.Second != 0 {
			return Schedule{}, invalid
		}
		return Schedule{Interval: d}, nil
	}
	parsed, err := cron.ParseStandard(text)
	// A date such as 30 February never comes. The library searches five years, so 29 February does.
	if _, ok := parsed.(*cron.SpecSchedule); err != nil || !ok || parsed.Next(time.Unix(0, 0).UTC()).IsZero() {
		return Schedule{}, invalid
	}
	return Schedule{cron: parsed}, nil
}

// Next returns the schedule's first time after a moment. Intervals are counted from anchor, which
// must not be later.
func (s Schedule) Next(anchor, after time.Time) time.Time {
	if s.cron != nil {
		return s.cron.Next(after.UTC())
	}
	return after.Add(s.Interval - after.Sub(anchor)%s.Interval)
}

// ParseDuration reads a duration that is not negative, such as 90m, or days, such as 7d. The state
// machine validates schedules with it, so its syntax must never change.
func ParseDuration(text string) (time.Duration, bool) {
	d, err := time.ParseDuration(text)
	if number, ok := strings.CutSuffix(text, "d"); ok {
		var days uint64
		days, err = strconv.ParseUint(number, 10, 16)
		d = time.Duration(days) * units.Day
	}
	return d, err == nil && d >= 0 && d <= math.MaxUint16*units.Day
}

// ValidateBackupTarget returns ErrInvalid unless a policy can name the target.
func ValidateBackupTarget(name string) error {
	if !isLabel(name) {
		return fmt.Errorf("%w: the backup target %.40q is not %s", block.ErrInvalid, name, labelSyntax)
	}
	return nil
}

func normalSchedule(text string) string {
	return strings.Join(strings.Fields(strings.ToLower(text)), " ")
}

// mayMeanMonths reports whether the first unit of an interval is M. In 1H30M it can only be minutes.
func mayMeanMonths(text string) bool {
	words := strings.Fields(text)
	return len(words) > 0 && len(words) <= 2 && strings.HasPrefix(strings.TrimLeft(words[len(words)-1], "+.0123456789"), "M")
}

// scheduleRow and keepRow return the rows of the policy table for the kind "snapshot" or "backup".
func scheduleRow(kind, help string, in func(*Policy) *string) PolicyParameter {
	field := stringField(in)
	field.set = func(p *Policy, _ []string, value string) { *in(p) = normalSchedule(value) }
	return PolicyParameter{
		Name: kind + " schedule", Flag: kind + "-schedule", Key: kind + "Schedule",
		Unset: NoSchedule, InClone: true, Online: true, field: field,
		help: help + " on this `SCHEDULE`: a cron expression in UTC, an interval such as 6h, or none",
		syntax: &valueSyntax{choices: scheduleChoices, ambiguous: mayMeanMonths, hint: scheduleHint, respell: respellSchedule, accepts: func(text string) bool {
			_, err := ParseSchedule(normalSchedule(text))
			return err == nil || normalSchedule(text) == NoSchedule
		}},
	}
}

func keepRow(kind string, in func(*Policy) *uint32) PolicyParameter {
	return PolicyParameter{
		Name: kind + "s to keep", Flag: kind + "-keep", Key: kind + "Keep",
		Unset: formatNumber(DefaultKeep), InClone: true, Online: true, field: numberField(in),
		help: fmt.Sprintf("`NUMBER` of scheduled %ss to keep", kind), defaultHelp: fmt.Sprintf(" (default %d)", DefaultKeep),
		syntax: &valueSyntax{choices: fmt.Sprintf("a whole number from 1 to %d", MaxKeep), accepts: func(text string) bool {
			n, ok := parseCount(text)
			return ok && n >= 1 && n <= MaxKeep
		}},
	}
}

// Origin returns the origin of a schedule that comes from this policy, which may be nil.
func (x *BackupPolicy) Origin() ScheduleState_Origin {
	switch {
	case x == nil:
		return ScheduleState_OWN
	case x.Namespace == "":
		return ScheduleState_CLUSTER
	}
	return ScheduleState_NAMESPACE
}

// Text names the policy in a message.
func (x *BackupPolicy) Text() string {
	if x.GetNamespace() == "" {
		return "the backup policy of the cluster"
	}
	return fmt.Sprintf("the backup policy of namespace %q", x.Namespace)
}

// tierRow returns the row of the policy table for a tier of retention, such as "daily".
func tierRow(tier, key, periods string, in func(*Policy) **uint32) PolicyParameter {
	parse := func(text string) (uint32, bool) {
		n, ok := parseCount(text)
		return uint32(n), ok && n <= math.MaxUint32
	}
	return PolicyParameter{
		Name: tier + " backups to keep", Flag: "backup-keep-" + tier, Key: key,
		Unset: "0", InClone: true, Online: true,
		help: "also keep the last scheduled backup of this `NUMBER` of " + periods,
		syntax: &valueSyntax{choices: fmt.Sprintf("a whole number from 0 to %d", MaxKeep), accepts: func(text string) bool {
			n, ok := parse(text)
			return ok && n <= MaxKeep
		}},
		field: optionalField(in, parse, formatNumber),
	}
}

// WantsBackups reports whether a volume with this backup schedule should have backups. It should,
// unless its claim is temporary, or a user has opted it or its namespace out.
func (p SchedulePolicy) WantsBackups(vol *Volume) bool {
	optedOut := p.From != nil || vol.GetPolicy().GetBackupPolicy() == Policy_NO_BACKUP_POLICY
	return !vol.GetClaimState().GetTemporary() && (p.Schedule != "" || !optedOut)
}
