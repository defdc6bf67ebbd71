package backup

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

func createCommand(a *app.App) *cobra.Command {
	var options transfer.BackupOptions
	var group bool
	cmd := &cobra.Command{
		Use: "create NAME [--target TARGET]", Short: "Back up a volume or a snapshot, even while it is in use",
		Long: `Back up a volume or a snapshot, even while it is in use. For a volume, the command
takes a temporary snapshot, and reads only what has changed since the last backup.

After an interruption, repeat the command. It finishes the interrupted backup,
and then backs up what has changed since.

With --group, NAME is a group snapshot, and each of its snapshots is backed up.`,
		Example: "  gabion backup create db --target offsite\n  gabion backup create db --target /mnt/backups\n  gabion backup create db --target s3://backups/prod --endpoint https://s3.example.com --key-file backup.key",
	}
	target := app.AddTargetFlags(cmd)
	cmd.Flags().BoolVar(&target.Init, "init", false, "start a repository in a directory that has had another, or whose parent is missing")
	options.ScrubInterval = backup.DefaultScrubInterval
	cmd.Flags().Var(app.IntervalFlag(&options.ScrubInterval), "scrub-interval", "time in which successive backups read back all their data; 0 reads nothing back")
	cmd.Flags().BoolVar(&options.Full, "full", false, "read and upload everything, and share no data with earlier backups")
	cmd.Flags().BoolVar(&group, "group", false, "back up all snapshots of the group snapshot NAME")
	addIncompleteFlag(cmd, &options.AllowIncomplete)
	cmd.RunE = longAction(a, "backing up", func(ctx context.Context, args []string, m *meter) error {
		if args[0] == "" {
			return process.Usagef("the volume's name is empty")
		}
		if group && options.AllowIncomplete {
			return process.Usagef("a group is backed up whole or not at all: omit --allow-incomplete, or back up its snapshots one by one")
		}
		to := &place{TargetFlags: target, app: a, meter: m, needsCluster: true, changes: true}
		if err := to.resolve(ctx); err != nil {
			return err
		}
		if to.name != "" && cmd.Flags().Changed("scrub-interval") {
			return process.Usagef("target %q has its settings on the servers: omit --scrub-interval", to.name)
		}
		if options.Progress = m.report; group {
			return backUpGroup(ctx, to, args[0], options)
		}
		return withCluster(ctx, a, m, args[0], func(ctx context.Context, c transfer.Cluster, v *metapb.Volume) error {
			b, err := to.backUp(ctx, c, v, options)
			if m.Clear(); err != nil && b.Missing == nil {
				return err
			}
			made := createdView{b, to.location}
			return printResult(a, made, made.sentence(), b.Missing, "backup "+b.ID, "overwrite the volume's lost blocks, and back it up again")
		})
	})
	return cmd
}

// createdView describes a new backup.
type createdView struct {
	backup.Backup
	Location string `json:"location"` // of its target
}

func (b createdView) sentence() string {
	return fmt.Sprintf("backup %s of volume %s as of %s is %s: read %s, uploaded %s to %s",
		b.ID, text.Quote(b.VolumeName), app.LocalTime(b.TakenAt), b.State, block.FormatSize(b.Read), block.FormatSize(b.Uploaded), b.Location)
}

// openForBackup opens or starts the repository of a directory or a bucket. Without --init, it starts
// none in a directory where the cluster has seen one, because a share may have failed to mount.
func (p *place) openForBackup(ctx context.Context, api metapb.MetadataClient) (*backup.Repository, error) {
	if !p.IsDir() {
		return backup.OpenOrCreate(ctx, p.Target)
	}
	hash := sha256.Sum256([]byte(p.location))
	request := &metapb.RecordRepositoryRequest{Target: fmt.Sprintf("%s%x", metadata.DirectoryPrefix, hash[:8]), Replace: true}
	known, err := remote.RecordRepository(ctx, api, request)
	if err != nil {
		return nil, err
	}
	repo, err := backup.OpenKnown(ctx, p.Target, known)
	if errors.Is(err, block.ErrNotFound) {
		if known != "" && !p.Init {
			return nil, fmt.Errorf("%w: %s holds no repository, but the cluster has backed up to that path; mount its file system, or start a new repository there with --init", block.ErrPrecondition, p.location)
		}
		repo, err = backup.OpenOrCreate(ctx, p.Target)
	}
	if err == nil && repo.ID() != known {
		request.RepositoryId = repo.ID()
		_, err = remote.RecordRepository(ctx, api, request)
	}
	return repo, err
}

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
