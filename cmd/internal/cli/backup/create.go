package backup

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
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
