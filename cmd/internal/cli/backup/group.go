package backup

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// backUpGroup backs up each snapshot of a group. A repeated call skips the finished ones.
func backUpGroup(ctx context.Context, to *place, group string, options transfer.BackupOptions) error {
	members, err := to.app.Ask(ctx, func(ctx context.Context, c *client.Client) ([]*metapb.Volume, error) {
		return apiclient.Group(ctx, c, group)
	})
	if err != nil {
		return err
	}
	return withCluster(ctx, to.app, to.meter, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) error {
		var made []createdView
		for _, snapshot := range members {
			b, err := to.backUp(ctx, c, snapshot, options)
			if to.meter.Clear(); err != nil {
				return fmt.Errorf("snapshot %s: %w", text.Quote(snapshot.GetName()), err)
			}
			made = append(made, createdView{b, to.location})
		}
		return to.app.PrintEach(made, made, createdView.sentence)
	})
}

// restoreGroup restores every volume of the group snapshot that a backup belongs to.
func restoreGroup(ctx context.Context, from *place, id, prefix string, flags *newVolumeFlags, options transfer.Options) error {
	return from.withRepository(ctx, []string{id}, func(ctx context.Context, repo repository) error {
		members, err := backupsOfGroup(ctx, repo, id)
		if err != nil {
			return err
		}
		return withCluster(ctx, from.app, from.meter, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) error {
			requests := make([]*metapb.CreateVolumeRequest, len(members))
			for i, b := range members {
				if requests[i], err = flags.request(prefix + b.VolumeName); err != nil {
					return err
				}
				restored := func(v *metapb.Volume) bool { return v.GetLoad().Content() == "backup "+b.ID }
				_, err := app.CheckRestoredName(ctx, c.API, prefix+b.VolumeName, restored)
				if err := cmp.Or(flags.checkEncryption(b), err, transfer.CheckRequest(b, requests[i])); err != nil {
					return err
				}
			}
			var volumes []*metapb.Volume
			for i, b := range members {
				in := requests[i]
				v, err := repo.RestoreTo(ctx, c, b.ID, in, options)
				if from.meter.Clear(); err != nil {
					return app.WithAdvice(fmt.Errorf("volume %s: %w", text.Quote(in.GetName()), err), app.RestoreAdvice)
				}
				volumes = append(volumes, v)
			}
			return from.app.PrintVolumes(volumes, "is ready")
		})
	})
}

// backupsOfGroup returns a finished backup of each member of a backup's group, by volume name.
func backupsOfGroup(ctx context.Context, repo repository, id string) ([]backup.Backup, error) {
	b, err := repo.Get(ctx, id)
	switch {
	case err != nil:
		return nil, err
	case b.State == backup.Unreadable:
		return nil, fmt.Errorf("%w: backup %s is unreadable: %s", block.ErrCorrupt, id, b.Problem)
	case b.GroupID == "":
		return nil, fmt.Errorf("%w: backup %s is not of a group snapshot: omit --group, and name the new volume", block.ErrInvalid, id)
	}
	list, err := repo.Find(ctx, "")
	if err != nil {
		return nil, err
	}
	groups := backup.GroupsIn(list)
	if groups.Partial(b) {
		return nil, fmt.Errorf("%w: only %d of the %d volumes of group snapshot %s have a finished backup: choose another group in `gabion backup list --target TARGET`, or restore single volumes",
			block.ErrPrecondition, len(groups[b.GroupID]), b.GroupSize, text.Quote(b.GroupName))
	}
	return slices.SortedFunc(maps.Values(groups[b.GroupID]), func(a, b backup.Backup) int { return cmp.Compare(a.VolumeName, b.VolumeName) }), nil
}
