package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/backup/transfer"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) backupRestoreCommand() *cobra.Command {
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
	target, flags := addTargetFlags(cmd), addNewVolumeFlags(cmd, "backup")
	cmd.Flags().StringVar(&file.Path, "file", "", "write a raw image to this `FILE` or block device instead of creating a volume")
	cmd.Flags().BoolVar(&file.Overwrite, "force", false, forceHelp)
	cmd.RunE = a.longAction("restoring", func(ctx context.Context, args []string, m *meter) error {
		switch {
		case file.Path == "" && file.Overwrite:
			return process.Usagef("--force needs --file: a restore never overwrites a volume")
		case file.Path == "":
			return a.restoreVolume(ctx, target, args[0], args[1], flags, m)
		case flags.given():
			return process.Usagef("--file creates no volume: omit the flags for its size, racks and policy")
		}
		repo, err := target.open(ctx, args[0])
		if err != nil {
			return err
		}
		b, err := transfer.RestoreFile(ctx, repo, args[0], file, m.report)
		if m.clear(); err != nil {
			return err
		}
		return a.printImage(imageView{file.Path, b.Size, b.TakenAt, b.Encrypted}, text.Quote(b.VolumeName))
	})
	return cmd
}

func (a *app) restoreVolume(ctx context.Context, target *targetFlags, id, name string, flags *newVolumeFlags, m *meter) error {
	in, err := flags.request(name)
	if err != nil {
		return err
	}
	repo, err := target.open(ctx, id)
	if err != nil {
		return err
	}
	if flags.policy.unencrypted() {
		if b, err := repo.Get(ctx, id); err == nil && b.Encrypted { // Restore reports an error
			return fmt.Errorf("%w: a restored volume keeps the encryption of the original: omit --encrypted=false", block.ErrInvalid)
		}
	}
	return a.withCluster(ctx, m, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) error {
		v, err := c.Restore(ctx, repo, id, in, m.report)
		if m.clear(); err != nil {
			return err
		}
		return a.printVolume(v, label(v)+" is ready")
	})
}
