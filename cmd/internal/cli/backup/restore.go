package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"

	"github.com/spf13/cobra"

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

const restoreHelp = `Restore a backup into a new volume of any cluster, or into a raw image, which needs
no cluster. The volume cannot be used, and the file does not get its name, until
it is complete. Repeating the command resumes it. Once the volume is complete, a
repetition succeeds only if the volume still has the backup's content.

` + selectorHelp + `
NAME is then optional.

The new volume has the original's size and policy, except where flags say
otherwise. A copy in the cluster that still has the original gets no schedules.

With --live, the command returns as soon as the volume can be attached. The
servers then fill it, and fetch first what its clients need. TARGET must be one
of the servers' targets.

With --in-place, NAME is an existing, detached volume or its NAMESPACE/CLAIM. It
keeps its id, size and policy, and a new snapshot keeps its old content. If that
does not fit or is lost, the restore is refused. --discard gives it up for good,
after it has read the whole backup. The command asks before it uses the backup of
another volume, unless both volumes are of one claim.

With --group, BACKUP is any backup of a group snapshot, and the command restores
all of the group's volumes. With --all, it restores all volumes of one cluster
that were not deleted. Each gets its original name after --prefix.`

// restoration is one call of `gabion backup restore`.
type restoration struct {
	*place
	which                                       *selector
	volume                                      *newVolumeFlags
	file                                        transfer.Destination
	options                                     transfer.Options
	all, group, inPlace, discard, defaultPolicy bool
	live                                        bool
	prefix, yes                                 string
}

func restoreCommand(a *app.App) *cobra.Command {
	var r restoration
	cmd := &cobra.Command{
		Use: "restore {BACKUP [NAME | --file FILE | --group] | --all} --target TARGET", Short: "Restore a backup into a new volume, an existing one, or a raw image",
		Long: restoreHelp,
		Example: "  gabion backup restore 1a2b3c4d-0123456789abcdef db --target /mnt/backups\n" +
			"  gabion backup restore shop/orders --before '2026-01-02 15:00' --in-place --target offsite\n" +
			"  gabion backup restore db --file db.img --target /mnt/backups\n" +
			"  gabion backup restore --all --target offsite",
		Args: func(cmd *cobra.Command, args []string) error {
			switch {
			case r.all:
				return namedArgs()(cmd, args)
			case r.file.Path != "" || r.group || len(args) == 1 && !isID(args[0]):
				return namedArgs("backup id or volume")(cmd, args)
			}
			return namedArgs("backup id or volume", app.Choose(r.inPlace, "volume", "name of the new volume"))(cmd, args)
		},
	}
	target, f := app.AddTargetFlags(cmd), cmd.Flags()
	r.which, r.volume = addSelectorFlags(cmd), addNewVolumeFlags(cmd, "backup")
	f.StringVar(&r.file.Path, "file", "", "write a raw image to this `FILE` or block device instead of creating a volume")
	f.BoolVar(&r.file.Overwrite, "force", false, forceHelp)
	f.BoolVar(&r.live, "live", false, "make the volume usable at once, and fill it in the background")
	f.BoolVar(&r.inPlace, "in-place", false, "replace the content of the existing volume NAME, and keep a snapshot of it")
	f.BoolVar(&r.discard, "discard", false, "with --in-place: keep no snapshot of the old content, and replace an unfinished restore")
	f.StringVar(&r.yes, "yes", "", "with --in-place: confirm the backup of another volume with its `ID` instead of prompting")
	f.BoolVar(&r.group, "group", false, "restore all volumes of the backup's group snapshot")
	f.BoolVar(&r.all, "all", false, "restore all volumes of a cluster, except the deleted ones")
	f.StringVar(&r.prefix, "prefix", "", "with --group or --all: "+app.PrefixHelp)
	f.BoolVar(&r.defaultPolicy, "default-policy", false, "start from the policy of a new volume instead of the original's")
	addIncompleteFlag(cmd, &r.options.AllowIncomplete)
	cmd.RunE = longAction(a, "restoring", func(ctx context.Context, args []string, m *meter) error {
		r.options.Progress = m.report
		r.place = &place{TargetFlags: target, app: a, meter: m, needsCluster: r.file.Path == ""}
		args = append(args, "", "")
		source, name := args[0], args[1]
		if err := cmp.Or(r.checkFlags(), r.which.check(source)); err != nil {
			return err
		}
		if r.file.Path != "" {
			return r.restoreFile(ctx, source)
		}
		return r.withRepository(ctx, nil, func(ctx context.Context, repo repository) error {
			if r.all {
				return r.restoreAll(ctx, repo)
			}
			b, err := r.which.find(ctx, r.place, repo, source)
			switch {
			case r.group && (err == nil || b.State == backup.Unfinished): // the backup only names the group
				return r.restoreGroup(ctx, repo, b)
			case err != nil:
				return err
			case r.inPlace:
				return r.restoreInPlace(ctx, repo, b, cmp.Or(name, source))
			}
			return r.restoreVolume(ctx, repo, b, cmp.Or(name, b.VolumeName), !isID(source))
		})
	})
	return cmd
}

func (r *restoration) checkFlags() error {
	toFile, several, newVolume := r.file.Path != "", r.group || r.all, r.volume.given() || r.defaultPolicy
	switch {
	case !toFile && r.file.Overwrite:
		return process.Usagef("--force needs --file: to replace the content of a volume, use --in-place")
	case r.inPlace && (several || r.prefix != "" || toFile || newVolume || r.options.AllowIncomplete):
		return process.Usagef("--in-place gives one volume a whole backup: omit --file, --group, --all, --prefix, --allow-incomplete and the flags of a new volume")
	case r.live && (toFile || r.inPlace || r.options.AllowIncomplete):
		return process.Usagef("--live fills a new volume from a finished backup: omit --file, --in-place and --allow-incomplete")
	case !r.inPlace && r.discard:
		return process.Usagef("--discard needs --in-place")
	case !r.inPlace && r.yes != "":
		return process.Usagef("--yes needs --in-place")
	case r.group && r.all:
		return process.Usagef("--all includes every group: omit it or --group")
	case several && (toFile || r.volume.size != 0 || r.options.AllowIncomplete):
		return process.Usagef("--file, --size and --allow-incomplete are for one backup: omit them or %s", app.Choose(r.all, "--all", "--group"))
	case !several && r.prefix != "":
		return process.Usagef("--prefix needs --group or --all")
	case toFile && newVolume:
		return process.Usagef("--file creates no volume: omit the flags for its size, racks and policy")
	}
	_, err := r.volume.requestOver("", nil)
	return err
}

func (r *restoration) restoreFile(ctx context.Context, source string) error {
	repo, b, err := r.findItself(ctx, r.which, source, func() error {
		return process.Usagef("--file cannot read a target of the servers: give its URL and credentials, or restore into a volume and run `gabion volume export NAME %s`",
			text.ShellWord(r.file.Path))
	})
	if err != nil {
		return err
	}
	image, err := transfer.RestoreFile(ctx, repo, b.ID, r.file, r.options)
	r.meter.Clear()
	return printImage(r.app, image, err, b.VolumeName, b.Encrypted)
}

func (r *restoration) restoreInPlace(ctx context.Context, repo repository, b backup.Backup, name string) error {
	return withCluster(ctx, r.app, r.meter, name, func(ctx context.Context, c transfer.Cluster, v *metapb.Volume) error {
		r.meter.Clear()
		if err := b.CheckWhole(); err != nil {
			return err
		}
		if err := confirmOtherVolume(r.app, b, v, r.yes); err != nil {
			return err
		}
		restored, err := repo.Overwrite(ctx, c, b, v, transfer.OverwriteOptions{Discard: r.discard, Progress: r.meter.report})
		r.meter.Clear()
		if _, ok := errors.AsType[transfer.DiscardableError](err); ok {
			return fmt.Errorf("%w; or give up the old content for good with `gabion backup restore %s %s --in-place --discard --target %s%s`",
				err, b.ID, v.GetId(), r.asArguments(), app.Choose(r.yes == b.ID, " --yes "+b.ID, ""))
		} else if err != nil {
			return err
		}
		old := "snapshot " + text.Quote(restored.GetOverwrite().GetSnapshotName()) + " has its old content"
		old = app.Choose(restored.GetOverwrite().GetDiscarded(), "its old content was discarded", old)
		return r.app.PrintVolume(restored, app.Label(restored)+" is restored; "+old)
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

// restoredView describes a volume that a restore has filled.
type restoredView struct {
	view.Volume
	Missing backup.Ranges `json:"missing,omitempty"`
}

const stillFilling = "can be attached; `gabion status` shows the progress of its restore"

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
