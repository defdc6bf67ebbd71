package backup

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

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
