package web

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/apiclient"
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

// inventory is what the lists of events, groups and backups need to know about the cluster. Unlike
// site.volumes, it includes deleted volumes, and does not make the leader work out their health.
type inventory struct {
	began   time.Time         // it may lack volumes that are newer
	claims  map[string]string // by volume id
	live    map[string]bool   // by volume id: it is not deleted
	targets map[string]bool   // that a volume or a backup policy uses
}

func (s *site) readInventory(ctx context.Context) (inventory, error) {
	out := inventory{time.Now(), map[string]string{}, map[string]bool{}, map[string]bool{}}
	for _, deleted := range []bool{false, true} {
		err := apiclient.VolumePages(ctx, s.Cluster, &metapb.ListVolumesRequest{Deleted: deleted, MaxEntries: listingPage}, func(page *metapb.ListVolumesResponse) {
			for _, v := range page.GetVolumes() {
				out.claims[v.GetId()], out.live[v.GetId()] = v.GetClaim().Text(), v.GetDeletion() == nil
				out.targets[targetOf(v)] = true
			}
		})
		if err != nil {
			return inventory{}, err
		}
	}
	r, err := s.Cluster.ListBackupPolicies(ctx, &metapb.ListBackupPoliciesRequest{})
	if err != nil {
		return inventory{}, err
	}
	for _, use := range r.GetPolicies() {
		out.targets[scheduledTarget(use.GetPolicy().GetSettings())] = true
	}
	delete(out.targets, "")
	return out, nil
}
