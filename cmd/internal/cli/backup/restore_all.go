package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// restoreAll restores the live volumes of one cluster, the smallest first. It leaves out a volume whose
// backup cannot be chosen, and fails afterwards.
func (r *restoration) restoreAll(ctx context.Context, repo repository) error {
	list, err := repo.Find(ctx, "")
	if err != nil {
		return err
	}
	return withCluster(ctx, r.app, r.meter, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) error {
		present, err := apiclient.ListVolumes(ctx, c.API, &metapb.ListVolumesRequest{})
		if err != nil {
			return err
		}
		chosen, refusals := r.which.chooseAll(withoutResults(list, present, r.prefix), r.notice)
		if len(chosen) == 0 {
			return cmp.Or(refusals, fmt.Errorf("%w: no live volume has a backup that the flags admit: see `gabion backup list --target TARGET`", block.ErrNotFound))
		}
		for i, b := range chosen {
			if chosen[i], err = r.begun(ctx, c, repo, b, r.prefix+b.VolumeName); err != nil {
				return err
			}
		}
		slices.SortStableFunc(chosen, func(a, b backup.Backup) int { return cmp.Compare(a.Data, b.Data) })
		return r.restoreEach(ctx, c, repo, chosen, refusals)
	})
}

// withoutResults removes the backups of the volumes that an earlier call has restored. Their schedules
// may have made some by the time the user repeats the command.
func withoutResults(list []backup.Backup, present []*metapb.Volume, prefix string) []backup.Backup {
	names, results := map[string]string{}, map[string]bool{}
	for _, b := range list {
		names[b.ID] = prefix + b.VolumeName
	}
	for _, v := range present {
		results[v.GetId()] = names[v.GetLoad().BackupID()] == v.GetName()
	}
	return slices.DeleteFunc(list, func(b backup.Backup) bool { return results[b.VolumeID] })
}

// chooseAll returns a backup for each name that had a live volume, and the refusals of the other names.
func (s *selector) chooseAll(list []backup.Backup, notice func(string)) (chosen []backup.Backup, refusals error) {
	deletedAt, clusters := map[string]time.Time{}, map[string]string{}
	for _, b := range list {
		if b.State == backup.Finished { // the newest decides
			deletedAt[b.VolumeID] = b.DeletedAt
		}
		if b.State != backup.Unreadable && s.InTime(b.TakenAt) {
			clusters[b.ClusterID] = fmt.Sprintf("%s (newest %s)", app.Printable(b.ClusterID), app.LocalTime(b.TakenAt))
		}
	}
	if s.Clusters == nil && len(clusters) > 1 {
		return nil, fmt.Errorf("%w: the target has backups of the clusters %s: choose one with --cluster",
			block.ErrPrecondition, strings.Join(slices.Sorted(maps.Values(clusters)), ", "))
	}
	maps.DeleteFunc(deletedAt, func(_ string, at time.Time) bool { return at.IsZero() || !s.InTime(at) })
	live := *s
	live.Ignored = slices.AppendSeq(slices.Clone(s.Ignored), maps.Keys(deletedAt))
	histories := backup.Histories(list)
	for _, name := range slices.Sorted(maps.Keys(histories)) {
		history := histories[name]
		// A deleted volume counts at first, so that the volume which it has replaced does not return.
		b, err := s.choose(list, name, history)
		if err != nil && slices.ContainsFunc(history, live.Wants) {
			b, err = live.choose(list, name, history)
		}
		switch _, deleted := deletedAt[b.VolumeID]; {
		case !slices.ContainsFunc(history, s.Wants):
			notice(fmt.Sprintf("leaving out volume %s, whose backups --cluster, --before or --ignore exclude", text.Quote(name)))
		case deleted || !slices.ContainsFunc(history, live.Wants):
			notice(fmt.Sprintf("leaving out volume %s, which was deleted", text.Quote(name)))
		case err != nil:
			refusals = errors.Join(refusals, err)
		default:
			b.VolumeName = name // the volume may have had another name at the time
			chosen = append(chosen, b)
		}
	}
	return chosen, refusals
}

// restoreEach restores backups under their volumes' names. It checks all names and requests first, so
// that a refusal leaves nothing behind. One volume's failure does not stop the others, unless it is an outage.
// failures has those that the caller has met.
func (r *restoration) restoreEach(ctx context.Context, c transfer.Cluster, repo repository, backups []backup.Backup, failures error) error {
	requests := make([]creation, len(backups))
	for i, b := range backups {
		restored := func(v *metapb.Volume) bool { return v.GetLoad().BackupID() == b.ID }
		_, err := app.CheckRestoredName(ctx, c.API, r.prefix+b.VolumeName, restored)
		if err == nil {
			requests[i], err = r.request(ctx, c, b, r.prefix+b.VolumeName)
		}
		if err == nil {
			err = transfer.CheckRequest(b, requests[i].CreateVolumeRequest)
		}
		if err != nil {
			return err
		}
	}
	volumes := []*metapb.Volume{}
	for i, b := range backups {
		name := text.Quote(requests[i].GetName())
		r.notice(fmt.Sprintf("restoring volume %s (%d of %d) from backup %s as of %s", name, i+1, len(backups), b.ID, app.LocalTime(b.TakenAt)))
		v, err := r.create(ctx, c, repo, b, requests[i])
		if r.meter.Clear(); err == nil {
			volumes = append(volumes, v)
			continue
		}
		if failures = errors.Join(failures, fmt.Errorf("volume %s: %w", name, err)); ctx.Err() != nil || errors.Is(err, block.ErrUnavailable) {
			break
		}
	}
	if failures != nil {
		failures = app.WithAdvice(failures, app.RestoreAdvice)
	}
	return errors.Join(failures, r.app.PrintVolumes(volumes, app.Choose(slices.ContainsFunc(volumes, (*metapb.Volume).Filling), stillFilling, "is ready")))
}

// restoreGroup restores every volume of the group snapshot that a backup belongs to.
func (r *restoration) restoreGroup(ctx context.Context, repo repository, b backup.Backup) error {
	if b.GroupID == "" {
		return fmt.Errorf("%w: backup %s is not of a group snapshot: omit --group, and name the new volume", block.ErrInvalid, b.ID)
	}
	list, err := repo.Search(ctx, b.VolumeID)
	if err != nil {
		return err
	}
	groups := backup.GroupsIn(list)
	if groups.Partial(b) {
		if list, err = repo.Find(ctx, ""); err != nil { // a rule may have expired the links that a search follows
			return err
		}
		groups = backup.GroupsIn(list)
	}
	if groups.Partial(b) {
		return fmt.Errorf("%w: only %d of the %d volumes of group snapshot %s have a finished backup: choose another group in `gabion backup list --target TARGET`, or restore single volumes",
			block.ErrPrecondition, len(groups[b.GroupID]), b.GroupSize, text.Quote(b.GroupName))
	}
	members := slices.SortedFunc(maps.Values(groups[b.GroupID]), func(a, b backup.Backup) int { return cmp.Compare(a.VolumeName, b.VolumeName) })
	return withCluster(ctx, r.app, r.meter, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) error {
		return r.restoreEach(ctx, c, repo, members, nil)
	})
}
