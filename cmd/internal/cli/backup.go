package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/transfer"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) backupCommand() *cobra.Command {
	return group("backup", "Create, list, restore, verify and delete backups in S3 or a directory",
		a.withVolumeArg(a.backupCreateCommand()), a.backupListCommand(), a.backupRestoreCommand(), a.backupVerifyCommand(), a.backupDeleteCommand())
}

func (a *app) backupCreateCommand() *cobra.Command {
	var full bool
	cmd := &cobra.Command{
		Use: "create NAME --target TARGET", Short: "Back up a volume or a snapshot, even while it is in use",
		Long: `Back up a volume or a snapshot, even while it is in use. For a volume, the command
takes a snapshot and keeps it, so that the next backup reads only what has
changed. If the volume's disks lack reflink, it must be detached instead.

After an interruption, repeat the command. It finishes the interrupted backup,
and then backs up what has changed since.`,
		Example: "  gabion backup create db --target /mnt/backups\n  gabion backup create db --target s3://backups/prod --endpoint https://s3.example.com --key-file backup.key",
	}
	target := addTargetFlags(cmd)
	cmd.Flags().BoolVar(&target.Init, "init", false, "start a repository in an empty directory that is not a mount point")
	cmd.Flags().BoolVar(&full, "full", false, "read and upload everything, and share no data with earlier backups")
	cmd.RunE = a.longAction("backing up", func(ctx context.Context, args []string, m *meter) error {
		if err := target.check(); err != nil {
			return err
		}
		if args[0] == "" {
			return process.Usagef("the volume's name is empty")
		}
		return a.withCluster(ctx, m, args[0], func(ctx context.Context, c transfer.Cluster, v *metapb.Volume) error {
			repo, err := backup.OpenOrCreate(ctx, target.Target)
			if err != nil {
				return err
			}
			b, err := c.BackUp(ctx, repo, v, transfer.BackupOptions{Full: full, Progress: m.report})
			if m.clear(); err != nil {
				return err
			}
			return a.printLine(b, fmt.Sprintf("backup %s of volume %s as of %s is finished: read %s, uploaded %s",
				b.ID, text.Quote(b.VolumeName), localTime(b.TakenAt), block.FormatSize(b.Read), block.FormatSize(b.Uploaded)))
		})
	})
	return cmd
}

func (a *app) backupListCommand() *cobra.Command {
	var volume string
	cmd := &cobra.Command{
		Use: "list --target TARGET", Aliases: []string{"ls"}, Short: "List backups, oldest first", Args: cobra.NoArgs,
		Long: `List backups, oldest first. It needs no cluster. DATA is what a restore writes.
UPLOADED is what the backup added to the target, after compression.`,
	}
	target := addTargetFlags(cmd)
	cmd.Flags().StringVar(&volume, "volume", "", "list only the backups of this `VOLUME` (name, id, or NAMESPACE/CLAIM)")
	cmd.RunE = a.longAction("listing", func(ctx context.Context, _ []string, _ *meter) error {
		repo, err := target.open(ctx)
		if err != nil {
			return err
		}
		all, err := repo.List(ctx, "")
		if err != nil {
			return err
		}
		list := []backup.Backup{}
		for _, b := range all { // an unreadable backup may be of any volume
			if volume == "" || b.State == backup.Unreadable || slices.Contains([]string{b.VolumeName, b.VolumeID, claimOfBackup(b)}, volume) {
				list = append(list, b)
			}
			if b.Problem != "" {
				a.notice(fmt.Sprintf("backup %s is unreadable: %s", b.ID, b.Problem))
			}
		}
		return a.print(list, func(t *table) { listBackups(t, list) })
	})
	return cmd
}

func listBackups(t *table, list []backup.Backup) {
	t.row("ID", "VOLUME", "STATE", "SIZE", "DATA", "UPLOADED", "SCHEDULED", "CLAIM", "TAKEN")
	for _, b := range list {
		if b.State == backup.Unreadable {
			t.row(b.ID, "", string(b.State), "", "", "", "", "", "")
			continue
		}
		claim := claimOfBackup(b)
		t.row(b.ID, text.Quote(b.VolumeName), choose(b.Suspect && b.State == backup.Finished, "suspect", string(b.State)),
			block.FormatSize((&metapb.Policy{Encrypted: b.Encrypted}).UsableSize(b.Size)), block.FormatSize(b.Data), block.FormatSize(b.Uploaded),
			choose(b.Schedule == "", "no", "yes"), choose(claim == "", "", text.Quote(claim)), localTime(b.TakenAt))
	}
}

// claimOfBackup returns NAMESPACE/NAME, or "" for a volume without a claim.
func claimOfBackup(b backup.Backup) string {
	return choose(b.ClaimName == "", "", b.ClaimNamespace+"/"+b.ClaimName)
}

func (a *app) backupVerifyCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "verify ID --target TARGET", Short: "Download a backup and check every object", Args: namedArgs("backup id"),
		Long: `Download a backup and check every object. It needs no cluster. It names the objects
that are missing or corrupt, and then exits with 1. The next backup of that
volume shares no data with the damaged one.`,
	}
	target := addTargetFlags(cmd)
	cmd.RunE = a.longAction("verifying", func(ctx context.Context, args []string, m *meter) error {
		repo, err := target.open(ctx, args[0])
		if err != nil {
			return err
		}
		report, err := repo.Verify(ctx, args[0], m.report)
		if m.clear(); err != nil && report.Damaged == 0 {
			return err
		}
		view := struct {
			ID     string `json:"id"`
			Intact bool   `json:"intact"`
			backup.Report
		}{args[0], err == nil, report}
		return errors.Join(err, a.print(view, func(t *table) {
			if view.Intact {
				t.line(fmt.Sprintf("backup %s is intact: checked %s, %s", view.ID, count(report.Objects, "object"), block.FormatSize(report.Bytes)))
				return
			}
			t.row("OBJECT", "OFFSET", "LENGTH", "PROBLEM")
			for _, d := range report.Damage {
				t.row(d.Object, fmt.Sprint(d.Offset), fmt.Sprint(d.Length), d.Problem)
			}
		}))
	})
	return cmd
}

func (a *app) backupDeleteCommand() *cobra.Command {
	var ifExists bool
	cmd := &cobra.Command{
		Use: "delete ID --target TARGET", Aliases: []string{"rm"}, Short: "Delete a backup, and the data that no other backup uses", Args: namedArgs("backup id"),
		Long: `Delete a backup, and the data that no other backup uses. Backups can be deleted in
any order. It needs no cluster, and cannot be undone. After an interruption,
repeat the command to free the remaining space.`,
	}
	target := addTargetFlags(cmd)
	cmd.Flags().BoolVar(&ifExists, "if-exists", false, "succeed if the backup does not exist")
	cmd.RunE = a.longAction("deleting", func(ctx context.Context, args []string, m *meter) error {
		repo, err := target.open(ctx, args[0])
		if err != nil {
			return err
		}
		_, absent := repo.Get(ctx, args[0])
		freed, err := repo.Delete(ctx, args[0], func(f backup.Freed) {
			line := fmt.Sprintf("deleting: %s, %s", count(f.Objects, "object"), block.FormatSize(f.Bytes))
			m.update(line, line)
		})
		if m.clear(); err != nil {
			return err
		}
		if errors.Is(absent, block.ErrNotFound) && freed.Objects == 0 && !ifExists {
			return absent
		}
		view := struct {
			ID string `json:"id"`
			backup.Freed
		}{args[0], freed}
		return a.printLine(view, fmt.Sprintf("backup %s is deleted: freed %s", view.ID, block.FormatSize(freed.Bytes)))
	})
	return cmd
}
