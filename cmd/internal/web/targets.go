package web

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// directTarget stands for Config.Backups, whose URL the browser need not know. It is no valid name.
const directTarget = "--target"

// fixedTarget returns the only target, or "" if the command has named none.
func (s *site) fixedTarget() string {
	if s.Backups.URL != "" {
		return directTarget
	}
	return s.Target
}

// targetNames returns the targets that the page shows. The API does not list those of the servers, so
// these are the ones in use, and then the default.
func (s *site) targetNames(known inventory) []string {
	if name := s.fixedTarget(); name != "" {
		return []string{name}
	}
	names := slices.Sorted(maps.Keys(known.targets))
	if !slices.Contains(names, metapb.DefaultBackupTarget) {
		names = append(names, metapb.DefaultBackupTarget)
	}
	return names
}

// targetOf returns the target that a volume follows or is backed up to, if any.
func targetOf(v *metapb.Volume) string {
	if v.Standby() != nil {
		return view.VolumeOf(v).Standby.Target
	}
	ofBackupPolicy := v.GetSchedules().GetBackup().GetTarget()
	return cmp.Or(scheduledTarget(v.GetPolicy()), ofBackupPolicy)
}

// scheduledTarget returns the target of a policy's backup schedule, if it has one.
func scheduledTarget(policy *metapb.Policy) string {
	if policy.GetBackupSchedule() == "" {
		return ""
	}
	return policy.Schedule(metapb.ScheduleKind_SCHEDULE_BACKUP).Target
}

// listBackups returns the backups of one volume or, without an id, of all. It opens Config.Backups
// for each listing, so that the page starts without the repository, and notices its loss.
func (s *site) listBackups(ctx context.Context, name, volumeID string) ([]backup.Backup, error) {
	if name == directTarget {
		opened, err := backup.Open(ctx, s.Backups)
		if err != nil {
			return nil, err
		}
		return opened.List(ctx, volumeID)
	}
	if volumeID != "" {
		volumeID = remote.VolumeIDPrefix + volumeID
	}
	return remote.Target{API: s.Cluster, Name: name}.Find(ctx, volumeID)
}
