package metadata

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The types of events.
const (
	backupPolicyChanged = "BackupPolicyChanged"
	backupPolicyDeleted = "BackupPolicyDeleted"
)

// maxBackupPolicies lets all policies fit into one record of a snapshot, and into one response.
const maxBackupPolicies = 4096

var namespaceName = regexp.MustCompile(`^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$`)

// Schedule returns the schedule that governs a volume, which may be nil: its own or, for backups,
// that of its namespace's policy, or else of the cluster's. No other function decides this.
func (v *View) Schedule(vol *metapb.Volume, kind metapb.ScheduleKind) metapb.SchedulePolicy {
	p := vol.GetPolicy()
	own := p.Schedule(kind)
	if vol == nil || vol.Snapshot || vol.Deletion != nil || kind != backupSchedule || own.Schedule != "" || p.GetBackupPolicy() == metapb.Policy_NO_BACKUP_POLICY {
		return own
	}
	for _, namespace := range [...]string{vol.Namespace(), ""} {
		if i, found := v.findBackupPolicy(namespace); found {
			from := v.settings.BackupPolicies[i]
			if from.SkipTemporary && vol.ClaimState.GetTemporary() {
				break
			}
			s := from.Settings.Schedule(kind)
			s.From, s.Keep = from, max(s.Keep, int(p.GetBackupKeep()))
			s.Daily, s.Weekly, s.Monthly = max(s.Daily, own.Daily), max(s.Weekly, own.Weekly), max(s.Monthly, own.Monthly)
			s.Adopted = from.CreatedAt != 0 && vol.Schedules.GetBackup().GetAdoptedBy() == from.CreatedAt
			return s
		}
	}
	return own
}

// BackupPolicies returns the backup policies by namespace. It scans every volume.
func (v *View) BackupPolicies() (list []*metapb.BackupPolicyUse) {
	followers := map[*metapb.BackupPolicy]uint32{}
	for vol := range values(v.volumes) {
		followers[v.Schedule(vol.Volume, backupSchedule).From]++
	}
	for _, p := range v.settings.GetBackupPolicies() {
		list = append(list, &metapb.BackupPolicyUse{Policy: p, Volumes: followers[p]})
	}
	return list
}

func (v *View) findBackupPolicy(namespace string) (int, bool) {
	return slices.BinarySearchFunc(v.settings.GetBackupPolicies(), namespace, func(p *metapb.BackupPolicy, namespace string) int {
		return cmp.Compare(p.Namespace, namespace)
	})
}

// setBackupPolicy leaves it to the leader to plan the jobs of each volume.
func (d *draft) setBackupPolicy(c *metapb.SetBackupPolicyRequest) (*metapb.BackupPolicy, error) {
	if err := cmp.Or(checkPolicyNamespace(c.Namespace), d.checkBackupSettings(c.Changes)); err != nil {
		return nil, err
	}
	if c.GetExpirePurged() < 0 {
		return nil, fmt.Errorf("%w: the age at which the backups of purged volumes expire is negative", block.ErrInvalid)
	}
	old := &metapb.BackupPolicy{Namespace: c.Namespace, CreatedAt: d.time}
	i, found := d.findBackupPolicy(c.Namespace)
	switch {
	case found:
		old = d.settings.BackupPolicies[i]
	case c.Changes.GetBackupSchedule() == "":
		return nil, fmt.Errorf("%w: %s does not exist yet, so it needs a schedule, such as @daily", block.ErrInvalid, old.Text())
	case len(d.settings.GetBackupPolicies()) >= maxBackupPolicies:
		return nil, fmt.Errorf("%w: a cluster can have at most %d backup policies: delete one first", block.ErrTooLarge, maxBackupPolicies)
	}
	next := proto.CloneOf(old)
	next.Settings = withChanges(cmp.Or(old.Settings, &metapb.Policy{}), c.Changes, false)
	next.SkipTemporary, next.ExpirePurged = *cmp.Or(c.SkipTemporary, &old.SkipTemporary), *cmp.Or(c.ExpirePurged, &old.ExpirePurged)
	next.RetentionSuspended = old.RetentionSuspended && c.Changes.GetBackupKeep() == 0
	if found && !c.Adopt && proto.Equal(old, next) {
		return old, nil
	}
	if s := d.editSettings(); found {
		s.BackupPolicies[i] = next
	} else {
		s.BackupPolicies = slices.Insert(s.BackupPolicies, i, next)
	}
	p, more := next.Settings.Schedule(backupSchedule), ""
	if next.SkipTemporary {
		more += ", without temporary claims"
	}
	if next.ExpirePurged != 0 {
		more += fmt.Sprintf(", expiring the backups of purged volumes after %v", time.Duration(next.ExpirePurged))
	}
	if c.GetAdopt() {
		d.adoptBackups(next)
		more += ", and adopts the earlier scheduled backups of its volumes"
	}
	d.emit(&metapb.Event{Type: backupPolicyChanged}, "%s was set to schedule %q, target %q, keep %d, daily %d, weekly %d, monthly %d%s",
		next.Text(), cmp.Or(p.Schedule, metapb.NoSchedule), p.Target, p.Keep, p.Daily, p.Weekly, p.Monthly, more)
	return next, nil
}

// adoptBackups marks the volumes that follow a policy now. One that passes to it later keeps its
// earlier backups.
func (d *draft) adoptBackups(policy *metapb.BackupPolicy) {
	for v := range values(d.volumes) {
		if p := d.Schedule(v.Volume, backupSchedule); p.From == policy && p.Schedule != "" && Schedulable(v.Volume) {
			next := v.annotated()
			state := withTarget(next.Schedules.GetBackup(), p.Target)
			state.AdoptedBy = policy.CreatedAt
			next.setSchedule(backupSchedule, state)
			d.store(next)
		}
	}
}

func checkPolicyNamespace(name string) error {
	if name != "" && !namespaceName.MatchString(name) {
		return fmt.Errorf(`%w: %.80q is not a Kubernetes namespace, which has up to 63 lower-case letters, digits and inner "-"`, block.ErrInvalid, name)
	}
	return nil
}

func (v *View) checkBackupSettings(p *metapb.Policy) error {
	rest := proto.CloneOf(cmp.Or(p, &metapb.Policy{}))
	rest.BackupSchedule, rest.BackupTarget, rest.BackupKeep = "", "", 0
	rest.BackupKeepDaily, rest.BackupKeepWeekly, rest.BackupKeepMonthly = nil, nil, nil
	if proto.Size(rest) > 0 {
		return fmt.Errorf("%w: a backup policy has only a backup schedule, a target and numbers to keep", block.ErrInvalid)
	}
	return p.WithDefaults(v.cluster).Validate()
}

func (d *draft) deleteBackupPolicy(namespace string) error {
	i, found := d.findBackupPolicy(namespace)
	if !found {
		return checkPolicyNamespace(namespace)
	}
	s := d.editSettings()
	d.emit(&metapb.Event{Type: backupPolicyDeleted}, "%s was deleted", s.BackupPolicies[i].Text())
	s.BackupPolicies = slices.Delete(s.BackupPolicies, i, i+1)
	return nil
}

// suspendBackupPolicies stops the retention of all policies, which may be outdated.
func (d *draft) suspendBackupPolicies() {
	if len(d.settings.GetBackupPolicies()) > 0 {
		for _, p := range d.editSettings().BackupPolicies {
			p.RetentionSuspended = true
		}
	}
}
