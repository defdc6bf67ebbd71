package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

const restoreHelp = `Restore a backup into a new volume of any cluster, or into a raw image, which needs
no cluster. The volume cannot be used, and the file does not get its name, until
it is complete. Repeating the command resumes it. Once the volume is complete, a
repetition succeeds only if the volume still has the backup's content.

The volume's size, block size and encryption are the backup's. The rest of its
policy is that of a new volume.

With --in-place, NAME is an existing, detached volume or its NAMESPACE/CLAIM. It
keeps its id, size and policy, and a new snapshot keeps its old content. If that
does not fit or is lost, the restore is refused. --discard gives it up for good,
after it has read the whole backup. The command asks before it uses the backup of
another volume, unless both volumes are of one claim.

With --group, ID is any backup of a group snapshot. All of the group's volumes are
restored, each under its original name after --prefix.`

func restoreCommand(a *app.App) *cobra.Command {
	var file transfer.Destination
	var options transfer.Options
	var group, inPlace, discard bool
	var prefix, yes string
	cmd := &cobra.Command{
		Use: "restore ID {NAME | --file FILE | --group} --target TARGET", Short: "Restore a backup into a new volume, an existing one, or a raw image",
		Long: restoreHelp,
		Example: "  gabion backup restore 1a2b3c4d-0123456789abcdef db --target /mnt/backups\n" +
			"  gabion backup restore 1a2b3c4d-0123456789abcdef shop/orders --in-place --target offsite\n" +
			"  gabion backup restore 1a2b3c4d-0123456789abcdef --file db.img --target /mnt/backups",
		Args: func(cmd *cobra.Command, args []string) error {
			if file.Path != "" || group {
				return namedArgs("backup id")(cmd, args)
			}
			return namedArgs("backup id", app.Choose(inPlace, "volume", "name of the new volume"))(cmd, args)
		},
	}
	target, flags := app.AddTargetFlags(cmd), addNewVolumeFlags(cmd, "backup")
	cmd.Flags().StringVar(&file.Path, "file", "", "write a raw image to this `FILE` or block device instead of creating a volume")
	cmd.Flags().BoolVar(&file.Overwrite, "force", false, forceHelp)
	cmd.Flags().BoolVar(&inPlace, "in-place", false, "replace the content of the existing volume NAME, and keep a snapshot of it")
	cmd.Flags().BoolVar(&discard, "discard", false, "with --in-place: keep no snapshot of the old content, and replace an unfinished restore")
	cmd.Flags().StringVar(&yes, "yes", "", "with --in-place: confirm the backup of another volume with its `ID` instead of prompting")
	cmd.Flags().BoolVar(&group, "group", false, "restore all volumes of the backup's group snapshot")
	cmd.Flags().StringVar(&prefix, "prefix", "", "with --group: "+app.PrefixHelp)
	addIncompleteFlag(cmd, &options.AllowIncomplete)
	cmd.RunE = longAction(a, "restoring", func(ctx context.Context, args []string, m *meter) error {
		options.Progress = m.report
		from := &place{TargetFlags: target, app: a, meter: m, needsCluster: file.Path == ""}
		switch {
		case file.Path == "" && file.Overwrite:
			return process.Usagef("--force needs --file: to replace the content of a volume, use --in-place")
		case inPlace && (group || prefix != "" || file.Path != "" || flags.given() || options.AllowIncomplete):
			return process.Usagef("--in-place gives one volume a whole backup: omit --file, --group, --prefix, --allow-incomplete and the flags of a new volume")
		case inPlace:
			return restoreInPlace(ctx, from, args[0], args[1], discard, yes)
		case discard:
			return process.Usagef("--discard needs --in-place")
		case yes != "":
			return process.Usagef("--yes needs --in-place")
		case group && (file.Path != "" || flags.size != 0 || options.AllowIncomplete):
			return process.Usagef("--file, --size and --allow-incomplete are for one backup: omit them or --group")
		case group:
			return restoreGroup(ctx, from, args[0], prefix, flags, options)
		case prefix != "":
			return process.Usagef("--prefix needs --group")
		case file.Path == "":
			return restoreVolume(ctx, from, args[0], args[1], flags, options)
		case flags.given():
			return process.Usagef("--file creates no volume: omit the flags for its size, racks and policy")
		}
		return restoreFile(ctx, from, args[0], file, options)
	})
	return cmd
}

func restoreFile(ctx context.Context, from *place, id string, file transfer.Destination, options transfer.Options) error {
	if err := from.resolve(ctx, id); err != nil {
		return err
	}
	if from.name != "" {
		return process.Usagef("--file cannot read a target of the servers: give its URL and credentials, or restore into a volume and run `gabion volume export NAME %s`",
			text.ShellWord(file.Path))
	}
	repo, err := backup.Open(ctx, from.Target)
	if err != nil {
		return err
	}
	b, image, err := transfer.RestoreFile(ctx, repo, id, file, options)
	from.meter.Clear()
	return printImage(from.app, image, err, b.VolumeName, b.Encrypted)
}

func restoreVolume(ctx context.Context, from *place, id, name string, flags *newVolumeFlags, options transfer.Options) error {
	in, err := flags.request(name)
	if err != nil {
		return err
	}
	return from.withRepository(ctx, []string{id}, func(ctx context.Context, repo repository) error {
		if flags.policy.Unencrypted() {
			b, _ := repo.Get(ctx, id) // RestoreTo reports an error
			if err := flags.checkEncryption(b); err != nil {
				return err
			}
		}
		return restoreFrom(ctx, from, repo, id, in, options)
	})
}

func restoreInPlace(ctx context.Context, from *place, id, name string, discard bool, yes string) error {
	return from.withRepository(ctx, []string{id}, func(ctx context.Context, repo repository) error {
		return withCluster(ctx, from.app, from.meter, name, func(ctx context.Context, c transfer.Cluster, v *metapb.Volume) error {
			from.meter.Clear()
			b, err := transfer.Restorable(ctx, repo, id)
			if err != nil {
				return err
			}
			if err := confirmOtherVolume(from.app, b, v, yes); err != nil {
				return err
			}
			restored, err := repo.Overwrite(ctx, c, b, v, transfer.OverwriteOptions{Discard: discard, Progress: from.meter.report})
			from.meter.Clear()
			if _, ok := errors.AsType[transfer.DiscardableError](err); ok {
				return fmt.Errorf("%w; or give up the old content for good with `gabion backup restore %s %s --in-place --discard --target %s%s`",
					err, id, v.GetId(), from.asArguments(), app.Choose(yes == id, " --yes "+id, ""))
			} else if err != nil {
				return err
			}
			old := "snapshot " + text.Quote(restored.GetOverwrite().GetSnapshotName()) + " has its old content"
			old = app.Choose(restored.GetOverwrite().GetDiscarded(), "its old content was discarded", old)
			return from.app.PrintVolume(restored, app.Label(restored)+" is restored; "+old)
		})
	})
}

// confirmOtherVolume asks before a volume gets the backup of another, unless both are of one claim.
func confirmOtherVolume(a *app.App, b backup.Backup, v *metapb.Volume, yes string) error {
	theirs, ours := cmp.Or(b.Claim(), b.FormerClaim), v.GetClaim().Text()
	if b.VolumeID == v.GetId() || ours != "" && theirs == ours {
		return nil
	}
	warning := fmt.Sprintf("backup %s is of another volume, %s, and will replace the content of %s", b.ID, text.Quote(cmp.Or(theirs, b.VolumeName)), app.Label(v))
	return a.Confirm(backupConfirmation(b.ID, warning), yes)
}

func (v *newVolumeFlags) checkEncryption(b backup.Backup) error {
	if b.Encrypted && v.policy.Unencrypted() {
		return fmt.Errorf("%w: a restored volume keeps the encryption of the original: omit --encrypted=false", block.ErrInvalid)
	}
	return nil
}

func restoreFrom(ctx context.Context, from *place, repo repository, id string, in *metapb.CreateVolumeRequest, options transfer.Options) error {
	return withCluster(ctx, from.app, from.meter, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) error {
		v, err := repo.RestoreTo(ctx, c, id, in, options)
		missing := backup.MissingIn(err)
		if from.meter.Clear(); err != nil && missing == nil {
			return err
		}
		line := app.Label(v) + app.Choose(missing == nil, " is ready", " can be attached, but is incomplete")
		return printResult(from.app, restoredView{view.VolumeOf(v), missing}, line, missing, "volume "+text.Quote(in.GetName()), checkFileSystem)
	})
}

// restoredView describes a volume that a restore has filled.
type restoredView struct {
	view.Volume
	Missing backup.Ranges `json:"missing,omitempty"`
}
