// Package backup defines `gabion backup`, `volume import` and `volume export`, which copy data.
package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/transfer"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Command returns `gabion backup`.
func Command(a *app.App) *cobra.Command {
	return app.Group("backup", "Create, list, restore, verify and delete backups in S3 or a directory",
		a.WithVolumeArg(createCommand(a)), listCommand(a), restoreCommand(a), verifyCommand(a), deleteCommand(a))
}

func createCommand(a *app.App) *cobra.Command {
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
	target := app.AddTargetFlags(cmd)
	cmd.Flags().BoolVar(&target.Init, "init", false, "start a repository in an empty directory that is not a mount point")
	cmd.Flags().BoolVar(&full, "full", false, "read and upload everything, and share no data with earlier backups")
	cmd.RunE = longAction(a, "backing up", func(ctx context.Context, args []string, m *meter) error {
		if err := target.Check(); err != nil {
			return err
		}
		if args[0] == "" {
			return process.Usagef("the volume's name is empty")
		}
		return withCluster(ctx, a, m, args[0], func(ctx context.Context, c transfer.Cluster, v *metapb.Volume) error {
			repo, err := backup.OpenOrCreate(ctx, target.Target)
			if err != nil {
				return err
			}
			b, err := c.BackUp(ctx, repo, v, transfer.BackupOptions{Full: full, Progress: m.report})
			if m.Clear(); err != nil {
				return err
			}
			return a.PrintLine(b, fmt.Sprintf("backup %s of volume %s as of %s is finished: read %s, uploaded %s",
				b.ID, text.Quote(b.VolumeName), app.LocalTime(b.TakenAt), block.FormatSize(b.Read), block.FormatSize(b.Uploaded)))
		})
	})
	return cmd
}

func listCommand(a *app.App) *cobra.Command {
	var volume string
	cmd := &cobra.Command{
		Use: "list --target TARGET", Aliases: []string{"ls"}, Short: "List backups, oldest first", Args: cobra.NoArgs,
		Long: `List backups, oldest first. It needs no cluster. DATA is what a restore writes.
UPLOADED is what the backup added to the target, after compression.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.Flags().StringVar(&volume, "volume", "", "list only the backups of this `VOLUME` (name, id, or NAMESPACE/CLAIM)")
	cmd.RunE = longAction(a, "listing", func(ctx context.Context, _ []string, _ *meter) error {
		repo, err := target.Open(ctx)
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
				a.Notice(fmt.Sprintf("backup %s is unreadable: %s", b.ID, b.Problem))
			}
		}
		return a.Print(list, func(t *app.Table) { listBackups(t, list) })
	})
	return cmd
}

func listBackups(t *app.Table, list []backup.Backup) {
	t.Row("ID", "VOLUME", "STATE", "SIZE", "DATA", "UPLOADED", "SCHEDULED", "CLAIM", "TAKEN")
	for _, b := range list {
		if b.State == backup.Unreadable {
			t.Row(b.ID, "", string(b.State), "", "", "", "", "", "")
			continue
		}
		claim := claimOfBackup(b)
		t.Row(b.ID, text.Quote(b.VolumeName), app.Choose(b.Suspect && b.State == backup.Finished, "suspect", string(b.State)),
			block.FormatSize((&metapb.Policy{Encrypted: b.Encrypted}).UsableSize(b.Size)), block.FormatSize(b.Data), block.FormatSize(b.Uploaded),
			app.Choose(b.Schedule == "", "no", "yes"), app.Choose(claim == "", "", text.Quote(claim)), app.LocalTime(b.TakenAt))
	}
}

// claimOfBackup returns NAMESPACE/NAME, or "" for a volume without a claim.
func claimOfBackup(b backup.Backup) string {
	return app.Choose(b.ClaimName == "", "", b.ClaimNamespace+"/"+b.ClaimName)
}

func verifyCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use: "verify ID --target TARGET", Short: "Download a backup and check every object", Args: namedArgs("backup id"),
		Long: `Download a backup and check every object. It needs no cluster. It names the objects
that are missing or corrupt, and then exits with 1. The next backup of that
volume shares no data with the damaged one.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.RunE = longAction(a, "verifying", func(ctx context.Context, args []string, m *meter) error {
		repo, err := target.Open(ctx, args[0])
		if err != nil {
			return err
		}
		report, err := repo.Verify(ctx, args[0], m.report)
		if m.Clear(); err != nil && report.Damaged == 0 {
			return err
		}
		result := struct {
			ID     string `json:"id"`
			Intact bool   `json:"intact"`
			backup.Report
		}{args[0], err == nil, report}
		return errors.Join(err, a.Print(result, func(t *app.Table) {
			if result.Intact {
				t.Line(fmt.Sprintf("backup %s is intact: checked %s, %s", result.ID, text.Count(report.Objects, "object"), block.FormatSize(report.Bytes)))
				return
			}
			t.Row("OBJECT", "OFFSET", "LENGTH", "PROBLEM")
			for _, d := range report.Damage {
				t.Row(d.Object, fmt.Sprint(d.Offset), fmt.Sprint(d.Length), d.Problem)
			}
		}))
	})
	return cmd
}

func deleteCommand(a *app.App) *cobra.Command {
	var ifExists bool
	cmd := &cobra.Command{
		Use: "delete ID --target TARGET", Aliases: []string{"rm"}, Short: "Delete a backup, and the data that no other backup uses", Args: namedArgs("backup id"),
		Long: `Delete a backup, and the data that no other backup uses. Backups can be deleted in
any order. It needs no cluster, and cannot be undone. After an interruption,
repeat the command to free the remaining space.`,
	}
	target := app.AddTargetFlags(cmd)
	cmd.Flags().BoolVar(&ifExists, "if-exists", false, "succeed if the backup does not exist")
	cmd.RunE = longAction(a, "deleting", func(ctx context.Context, args []string, m *meter) error {
		repo, err := target.Open(ctx, args[0])
		if err != nil {
			return err
		}
		_, absent := repo.Get(ctx, args[0])
		freed, err := repo.Delete(ctx, args[0], func(f backup.Freed) {
			line := fmt.Sprintf("deleting: %s, %s", text.Count(f.Objects, "object"), block.FormatSize(f.Bytes))
			m.Update(line, line)
		})
		if m.Clear(); err != nil {
			return err
		}
		if errors.Is(absent, block.ErrNotFound) && freed.Objects == 0 && !ifExists {
			return absent
		}
		result := struct {
			ID string `json:"id"`
			backup.Freed
		}{args[0], freed}
		return a.PrintLine(result, fmt.Sprintf("backup %s is deleted: freed %s", result.ID, block.FormatSize(freed.Bytes)))
	})
	return cmd
}

func restoreCommand(a *app.App) *cobra.Command {
	var file transfer.Destination
	cmd := &cobra.Command{
		Use: "restore ID {NAME | --file FILE} --target TARGET", Short: "Restore a backup into a new volume or a raw image",
		Long: `Restore a backup into a new volume of any cluster, or into a raw image, which needs
no cluster. The volume cannot be used, and the file does not get its name, until
it is complete. Repeating the command resumes.

The volume's size, block size and encryption are the backup's. The rest of its
policy is that of a new volume.`,
		Example: "  gabion backup restore 1a2b3c4d-0123456789abcdef db --target /mnt/backups\n" +
			"  gabion backup restore 1a2b3c4d-0123456789abcdef --file db.img --target /mnt/backups",
		Args: func(cmd *cobra.Command, args []string) error {
			if file.Path != "" {
				return namedArgs("backup id")(cmd, args)
			}
			return namedArgs("backup id", "name of the new volume")(cmd, args)
		},
	}
	target, flags := app.AddTargetFlags(cmd), addNewVolumeFlags(cmd, "backup")
	cmd.Flags().StringVar(&file.Path, "file", "", "write a raw image to this `FILE` or block device instead of creating a volume")
	cmd.Flags().BoolVar(&file.Overwrite, "force", false, forceHelp)
	cmd.RunE = longAction(a, "restoring", func(ctx context.Context, args []string, m *meter) error {
		switch {
		case file.Path == "" && file.Overwrite:
			return process.Usagef("--force needs --file: a restore never overwrites a volume")
		case file.Path == "":
			return restoreVolume(ctx, a, target, args[0], args[1], flags, m)
		case flags.given():
			return process.Usagef("--file creates no volume: omit the flags for its size, racks and policy")
		}
		repo, err := target.Open(ctx, args[0])
		if err != nil {
			return err
		}
		b, err := transfer.RestoreFile(ctx, repo, args[0], file, m.report)
		if m.Clear(); err != nil {
			return err
		}
		return printImage(a, imageView{file.Path, b.Size, b.TakenAt, b.Encrypted}, text.Quote(b.VolumeName))
	})
	return cmd
}

func restoreVolume(ctx context.Context, a *app.App, target *app.TargetFlags, id, name string, flags *newVolumeFlags, m *meter) error {
	in, err := flags.request(name)
	if err != nil {
		return err
	}
	repo, err := target.Open(ctx, id)
	if err != nil {
		return err
	}
	if flags.policy.Unencrypted() {
		if b, err := repo.Get(ctx, id); err == nil && b.Encrypted { // Restore reports an error
			return fmt.Errorf("%w: a restored volume keeps the encryption of the original: omit --encrypted=false", block.ErrInvalid)
		}
	}
	return withCluster(ctx, a, m, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) error {
		v, err := c.Restore(ctx, repo, id, in, m.report)
		if m.Clear(); err != nil {
			return err
		}
		return a.PrintVolume(v, app.Label(v)+" is ready")
	})
}
