// Package volume defines `gabion volume` and `snapshot`.
package volume

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// Command returns `gabion volume`, with any further subcommands.
func Command(a *app.App, more ...*cobra.Command) *cobra.Command {
	cmd := app.Group("volume", "Create, list, show, resize, change, move, scrub, import, export, delete and undelete volumes",
		createCommand(a), listCommand(a), a.WithVolumeArg(showCommand(a)), a.WithVolumeArg(resizeCommand(a)),
		a.WithVolumeArg(setCommand(a)), a.WithVolumeArg(mapCommand(a)), a.WithVolumeArg(moveCommand(a)),
		a.WithVolumeArg(scrubCommand(a)), a.WithVolumeArg(declareLostCommand(a)), a.WithVolumeArg(deleteCommand(a, false)),
		a.WithVolumeArg(releaseCommand(a)), assignCommand(a), deletedCommand(a), undeleteCommand(a), purgeCommand(a))
	cmd.AddCommand(more...)
	return cmd
}

const sizeHelp = `Write a size as 10GiB or 10Gi (powers of 1024), 10G or 10GB (powers of 1000), or
a number of bytes. Case does not matter. A size with a unit is rounded up to a
multiple of 4096 bytes; a plain number must already be a multiple.`

func createCommand(a *app.App) *cobra.Command {
	var size int64
	var flags *app.PolicyFlags
	var racks []string
	var from string
	cmd := &cobra.Command{
		Use:   "create NAME --size SIZE",
		Short: "Create a volume; it uses no space until it is written",
		Long: "Create a volume; it uses no space until it is written. Creating it again with the\n" +
			"same size and policy succeeds and changes nothing.\n\n" +
			"With --from, the volume is a clone of another volume or of a snapshot, and shares\n" +
			"its blocks until either is written. Size and policy default to those of the\n" +
			"source; --size may be larger. If flags ask for other replicas, disks or racks,\n" +
			"the clone is usable at once and its data moves in the background. Repeating the\n" +
			"command succeeds only if the clone still has the content of its source.\n\n" + sizeHelp,
		Example: "  gabion volume create db --size 10GiB --replicas 1\n  gabion volume create restored --from before-upgrade",
		Args:    app.OneVolume,
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		if size == 0 && from == "" {
			return process.Usagef("a volume needs a size: add --size, for example --size 10GiB")
		}
		policy, err := flags.Policy()
		if err != nil {
			return err
		}
		v, err := withCloner(ctx, a, cmd, func(ctx context.Context, c *client.Client, cloner *transfer.Cloner) (_ *metapb.Volume, err error) {
			in := &metapb.CreateVolumeRequest{Name: args[0], Size: size, Racks: racks, Policy: policy}
			if from != "" {
				return clone(ctx, a, c, cloner, from, in, flags)
			}
			if in.Size, err = policy.StoredSize(size); err != nil {
				return nil, err
			}
			return c.CreateVolume(ctx, in)
		})
		if err != nil {
			return err
		}
		noticeUnflushed(a, v)
		return a.PrintVolume(v, app.Label(v)+" is ready")
	})
	f := cmd.Flags()
	f.Var(app.SizeFlag(&size, app.ParseVolumeSize), "size", "size of the volume, such as 10GiB")
	f.StringVar(&from, "from", "", "`VOLUME` or snapshot to clone (name or id)")
	_ = cmd.RegisterFlagCompletionFunc("from", a.CompleteSource) // fails only for an unknown flag
	flags = app.AddPolicyFlags(f)
	f.StringSliceVar(&racks, "rack", nil, "`RACK[,...]` where the volume will be used, in order of preference. With --access rack, one\n"+
		"of them holds all replicas; otherwise they are preferred for the first replica (default any)")
	return cmd
}

func moveCommand(a *app.App) *cobra.Command {
	var to string
	cmd := &cobra.Command{
		Use:   "move NAME",
		Short: "Move a volume's primary to another server",
		Long: `Move a volume's primary to another server, which must have an in-sync replica.
No data is moved. If the volume is in use, its I/O pauses briefly.`,
		Example: "  gabion volume move db --to n2",
		RunE: a.VolumeAction(func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
			r, err := c.MoveVolume(ctx, &metapb.MoveVolumeRequest{Volume: app.RefByID(found), Node: to})
			if err != nil {
				return err
			}
			v := movedView{view.VolumeOf(found.GetVolume()), view.ListedPrimary{Node: r.GetNode()}}
			return a.PrintLine(v, app.Label(found.GetVolume())+" is served by node "+r.GetNode())
		}),
	}
	cmd.Flags().StringVar(&to, "to", "", "`NODE` of the new primary (default chosen by the cluster)")
	return cmd
}

// deleteCommand returns the delete command for volumes or for snapshots. Each refuses the other
// kind.
func deleteCommand(a *app.App, snapshots bool) *cobra.Command {
	kind, other, undo := "volume", "snapshot", "It can be undeleted for the cluster's retention period, by default a day, unless\nits space is needed first.\n"+
		"A clone that is less than a day old is kept only for as long as it has existed,\nunless the volume that it came from is deleted too."
	if snapshots {
		kind, other, undo = other, kind, "This cannot be undone."
	}
	var ifExists bool
	cmd := &cobra.Command{
		Use: "delete NAME", Aliases: []string{"rm"}, Short: fmt.Sprintf("Delete a %s and its data, by name or id", kind),
		Long: fmt.Sprintf("Delete a %s and its data, by name or id. It must be detached first.\n%s", kind, undo),
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, args []string) error {
			found, err := a.FindVolume(ctx, c, args[0])
			if ifExists && errors.Is(err, block.ErrNotFound) {
				return a.Print(nil, func(*app.Table) {})
			}
			if err != nil {
				return err
			}
			if found.GetVolume().GetSnapshot() != snapshots {
				return fmt.Errorf("%w: %s is a %s: delete it with `gabion %s delete %s`",
					block.ErrPrecondition, text.Quote(found.GetVolume().GetName()), other, other, app.Argument(found.GetVolume()))
			}
			r, err := c.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: app.RefByID(found)})
			if err != nil {
				return err
			}
			if found.Volume.Deletion = r.GetDeletion(); r.GetDeletion() != nil {
				return a.PrintVolume(found.GetVolume(), fmt.Sprintf("%s is deleted; until %s, `gabion volume undelete %s` brings it back",
					app.Label(found.GetVolume()), app.LocalTime(view.Time(r.GetDeletion().GetPurgeAt())), found.GetVolume().GetId()))
			}
			return a.PrintVolume(found.GetVolume(), app.Label(found.GetVolume())+" is deleted")
		}),
	}
	cmd.Flags().BoolVar(&ifExists, "if-exists", false, fmt.Sprintf("succeed if the %s does not exist; -o json then prints null", kind))
	return cmd
}

// clone creates a volume from another, or from a snapshot. The clone inherits the encryption of its
// source, and with it the header that the requested size excludes.
func clone(ctx context.Context, a *app.App, c *client.Client, cloner *transfer.Cloner, from string, in *metapb.CreateVolumeRequest,
	flags *app.PolicyFlags,
) (*metapb.Volume, error) {
	source, err := a.FindVolume(ctx, c, from)
	if err != nil {
		return nil, err
	}
	policy := source.GetVolume().GetPolicy()
	if policy.GetEncrypted() && flags.Unencrypted() {
		return nil, fmt.Errorf("%w: a clone keeps the encryption of its source: omit --encrypted=false", block.ErrInvalid)
	}
	if in.Size, err = policy.StoredSize(in.GetSize()); err != nil {
		return nil, err
	}
	return cloner.Clone(ctx, c, &metapb.CutVolumeRequest{Source: app.RefByID(source), Volume: in, AnyDiskType: flags.AnyDiskType()})
}

// movedView has the primary's node at the same JSON path as Details.
type movedView struct {
	view.Volume
	Primary view.ListedPrimary `json:"primary"`
}

func releaseCommand(a *app.App) *cobra.Command {
	var yes string
	cmd := &cobra.Command{
		Use: "release NAME", Short: "Keep a volume whose restore or import cannot finish",
		Long: `Keep a volume whose restore or import a quorum recovery has suspended, and make it
usable as it is. The recovered metadata cannot tell whether the volume was
complete, so run this only if you know that it was. Otherwise delete the volume.

It also ends a live restore that has failed or is suspended, and keeps what clients
have written. All data that the volume still lacks then reads as zeros.`,
		RunE: a.VolumeAction(func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
			if v := found.GetVolume(); v.Filling() || v.GetLoad().GetLive() && v.GetLoad().GetSuspended() {
				lacks := app.Choose(v.Filling(), "the "+block.FormatSize(v.Missing().Bytes()), "all data")
				warning := fmt.Sprintf("%s that %s still lacks will read as zeros for good", lacks, app.Label(v))
				if err := a.Confirm(app.VolumeConfirmation(v, warning), yes); err != nil {
					return err
				}
			}
			v, err := c.UpdateLoad(ctx, &metapb.UpdateLoadRequest{VolumeId: found.GetVolume().GetId(), Step: metapb.UpdateLoadRequest_RELEASE})
			if err != nil {
				return err
			}
			return a.PrintVolume(v, app.Label(v)+" is ready")
		}),
	}
	cmd.Flags().StringVar(&yes, "yes", "", "confirm the end of a live restore with the volume's `NAME` instead of prompting (for scripts)")
	return cmd
}
