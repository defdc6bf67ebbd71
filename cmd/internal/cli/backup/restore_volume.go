package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// restoredView describes a volume that a restore has filled.
type restoredView struct {
	view.Volume
	Missing backup.Ranges `json:"missing,omitempty"`
}

const stillFilling = "can be attached; `gabion volume show` shows the progress of its restore"

// restoreVolume restores a backup into a new volume. chosen means that the user has not given the backup's id.
func (r *restoration) restoreVolume(ctx context.Context, repo repository, b backup.Backup, name string, chosen bool) error {
	return withCluster(ctx, r.app, r.meter, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) (err error) {
		if chosen {
			if b, err = r.begun(ctx, c, repo, b, name); err != nil {
				return err
			}
		}
		in, err := r.request(ctx, c, b, name)
		if err != nil {
			return err
		}
		v, err := r.create(ctx, c, repo, b, in)
		missing := backup.MissingIn(err)
		if r.meter.Clear(); err != nil && missing == nil {
			return err
		}
		line := app.Label(v) + app.Choose(missing == nil, " is ready", " can be attached, but is incomplete")
		if v.Filling() {
			line = app.Label(v) + " " + stillFilling
		}
		return printResult(r.app, restoredView{view.VolumeOf(v), missing}, line, missing, "volume "+text.Quote(name), checkFileSystem)
	})
}

// begun returns the backup from which an earlier call has begun to restore a volume, or else the chosen one.
// A repeated command thus resumes, although the original has a newer backup by now. With --all, the
// volumes that are finished keep their backups too.
func (r *restoration) begun(ctx context.Context, c transfer.Cluster, repo repository, chosen backup.Backup, name string) (backup.Backup, error) {
	v, err := c.LookUp(ctx, &metapb.VolumeRef{Name: name})
	id := v.GetLoad().BackupID()
	if !v.Loading() && !v.Filling() && !r.all || id == chosen.ID || !backup.IsOfVolume(id, chosen.VolumeID) {
		return chosen, err
	}
	earlier, err := usable(ctx, repo, id)
	if errors.Is(err, block.ErrNotFound) || err == nil && !r.which.InTime(earlier.TakenAt) {
		return chosen, nil
	} else if err == nil {
		r.notice(fmt.Sprintf("volume %s resumes from backup %s as of %s", text.Quote(name), id, app.LocalTime(earlier.TakenAt)))
	}
	return earlier, err
}

// creation describes the new volume for a backup.
type creation struct {
	*metapb.CreateVolumeRequest
	limits *metapb.Policy // that the volume gets afterwards, because they would slow the restore; may be nil
}

func (r *restoration) request(ctx context.Context, c transfer.Cluster, b backup.Backup, name string) (in creation, err error) {
	if b.Encrypted && r.volume.policy.Unencrypted() {
		return in, fmt.Errorf("%w: a restored volume keeps the encryption of the original: omit --encrypted=false", block.ErrInvalid)
	}
	if b.Policy == "" || r.defaultPolicy {
		in.CreateVolumeRequest, err = r.volume.requestOver(name, nil)
		return in, err
	}
	recorded := b.Policy.Values()
	whole, err := r.volume.requestOver(name, recorded)
	if err != nil {
		return in, err
	}
	in.limits = &metapb.Policy{Iops: whole.Policy.Iops, Throughput: whole.Policy.Throughput}
	original, err := c.LookUp(ctx, &metapb.VolumeRef{Id: b.VolumeID})
	if err != nil {
		return in, err
	}
	maps.DeleteFunc(recorded, func(flag, _ string) bool {
		// A rehearsal must not join the original's group, or fill its target.
		scheduled := flag == "snapshot-schedule" || flag == "backup-schedule" || flag == "schedule-group"
		return flag == "iops" || flag == "throughput" || scheduled && original != nil
	})
	earlier, err := c.LookUp(ctx, &metapb.VolumeRef{Name: name})
	if err != nil {
		return in, err
	}
	if earlier.GetLoad().BackupID() == b.ID { // a repeated request must match it
		recorded = earlier.Wanted().Flags()
	}
	in.CreateVolumeRequest, err = r.volume.requestOver(name, recorded)
	return in, err
}

// create restores a backup, and then gives the volume its rate limits. It returns an incomplete volume
// together with its error.
func (r *restoration) create(ctx context.Context, c transfer.Cluster, repo repository, b backup.Backup, in creation) (v *metapb.Volume, err error) {
	var result error
	switch target, ofServers := repo.(named); {
	case !r.live:
		v, result = repo.RestoreTo(ctx, c, b.ID, in.CreateVolumeRequest, r.options)
	case ofServers:
		v, result = c.RestoreLive(ctx, target.Target, b.ID, in.CreateVolumeRequest)
	default:
		return nil, process.Usagef("--live needs the name of a target of the servers, because they read the backup: see --backup-targets of `gabion server`")
	}
	lacksLimit := in.limits.GetIops() > 0 && v.Wanted().GetIops() == 0 || in.limits.GetThroughput() > 0 && v.Wanted().GetThroughput() == 0
	if result != nil && backup.MissingIn(result) == nil || !lacksLimit {
		return v, result
	}
	v, err = r.app.Ask(ctx, func(ctx context.Context, c *client.Client) (*metapb.Volume, error) {
		return c.SetVolumePolicy(ctx, &metapb.SetVolumePolicyRequest{Volume: &metapb.VolumeRef{Id: v.GetId()}, Changes: in.limits})
	})
	return v, cmp.Or(err, result)
}
