package cli

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) volumeCommand() *cobra.Command {
	return group("volume", "Create, list, show, resize, change, move, scrub, import, export and delete volumes",
		a.volumeCreateCommand(), a.volumeListCommand(), a.withVolumeArg(a.volumeShowCommand()), a.withVolumeArg(a.volumeResizeCommand()),
		a.withVolumeArg(a.volumeSetCommand()), a.withVolumeArg(a.volumeMapCommand()), a.withVolumeArg(a.volumeMoveCommand()),
		a.withVolumeArg(a.volumeScrubCommand()), a.withVolumeArg(a.volumeDeclareLostCommand()), a.withVolumeArg(a.deleteCommand(false)),
		a.volumeImportCommand(), a.volumeExportCommand(), a.withVolumeArg(a.volumeReleaseCommand()))
}

const sizeHelp = `Write a size as 10GiB or 10Gi (powers of 1024), 10G or 10GB (powers of 1000), or
a number of bytes. Case does not matter. A size with a unit is rounded up to a
multiple of 4096 bytes; a plain number must already be a multiple.`

func (a *app) volumeCreateCommand() *cobra.Command {
	var size int64
	var flags *policyFlags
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
			"the clone is usable at once and its data moves in the background.\n\n" + sizeHelp,
		Example: "  gabion volume create db --size 10GiB --replicas 1\n  gabion volume create restored --from before-upgrade",
		Args:    oneVolume,
		RunE: a.action(func(ctx context.Context, args []string) error {
			if size == 0 && from == "" {
				return process.Usagef("a volume needs a size: add --size, for example --size 10GiB")
			}
			policy, err := flags.policy()
			if err != nil {
				return err
			}
			return a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
				source, err := a.source(ctx, c, from)
				if err != nil {
					return err
				}
				in := &metapb.CreateVolumeRequest{Name: args[0], Size: size, Racks: racks, Policy: policy}
				if err := addHeader(ctx, c, in, source, flags); err != nil {
					return err
				}
				var v *metapb.Volume
				if source == nil {
					policy.DropRemovedLimits() // an older leader refuses the fields
					v, err = c.CreateVolume(ctx, in)
				} else {
					v, err = c.CutVolume(ctx, &metapb.CutVolumeRequest{Source: source, Volume: in, AnyDiskType: flags.anyDiskType()})
				}
				if err != nil {
					return err
				}
				return a.printVolume(v, label(v)+" is ready")
			})
		}),
	}
	f := cmd.Flags()
	f.Var(volumeSizeFlag{sizeFlag{&size}}, "size", "size of the volume, such as 10GiB")
	f.StringVar(&from, "from", "", "`VOLUME` or snapshot to clone (name or id)")
	flags = addPolicyFlags(f)
	f.StringSliceVar(&racks, "rack", nil, "`RACK[,...]` where the volume will be used, in order of preference. With --access rack, one\n"+
		"of them holds all replicas; otherwise they are preferred for the first replica (default any)")
	return cmd
}

func (a *app) volumeMoveCommand() *cobra.Command {
	var to string
	cmd := &cobra.Command{
		Use:   "move NAME",
		Short: "Move a volume's primary to another server",
		Long: `Move a volume's primary to another server, which must have an in-sync replica.
No data is moved. If the volume is in use, its I/O pauses briefly.`,
		Example: "  gabion volume move db --to n2",
		RunE: a.volumeAction(func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
			r, err := c.MoveVolume(ctx, &metapb.MoveVolumeRequest{Volume: byID(found), Node: to})
			if err != nil {
				return err
			}
			v := movedView{volumeView: viewVolume(found.GetVolume())}
			v.Primary.Node = r.GetNode()
			return a.printLine(v, label(found.GetVolume())+" is served by node "+r.GetNode())
		}),
	}
	cmd.Flags().StringVar(&to, "to", "", "`NODE` of the new primary (default chosen by the cluster)")
	return cmd
}

// deleteCommand returns the delete command for volumes or for snapshots. Each refuses the other
// kind.
func (a *app) deleteCommand(snapshots bool) *cobra.Command {
	kind, other := "volume", "snapshot"
	if snapshots {
		kind, other = other, kind
	}
	var ifExists bool
	cmd := &cobra.Command{
		Use: "delete NAME", Aliases: []string{"rm"}, Short: fmt.Sprintf("Delete a %s and its data, by name or id", kind),
		Long: fmt.Sprintf("Delete a %s and its data, by name or id. It must be detached first.\nThis cannot be undone.", kind),
		RunE: a.clientAction(func(ctx context.Context, c *client.Client, args []string) error {
			found, err := a.findVolume(ctx, c, args[0])
			if ifExists && errors.Is(err, block.ErrNotFound) {
				return a.print(nil, func(*table) {})
			}
			if err != nil {
				return err
			}
			if found.GetVolume().GetSnapshot() != snapshots {
				return fmt.Errorf("%w: %s is a %s: delete it with `gabion %s delete`", block.ErrPrecondition, text.Quote(found.GetVolume().GetName()), other, other)
			}
			if _, err = c.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: byID(found)}); err != nil {
				return err
			}
			return a.printVolume(found.GetVolume(), label(found.GetVolume())+" is deleted")
		}),
	}
	cmd.Flags().BoolVar(&ifExists, "if-exists", false, fmt.Sprintf("succeed if the %s does not exist; -o json then prints null", kind))
	return cmd
}

// source resolves the source of a snapshot or clone. It returns nil for empty text.
func (a *app) source(ctx context.Context, c *client.Client, text string) (*metapb.VolumeRef, error) {
	if text == "" {
		return nil, nil
	}
	found, err := a.findVolume(ctx, c, text)
	if errors.Is(err, block.ErrNotFound) { // a repeated request succeeds after the source is deleted
		return &metapb.VolumeRef{Name: text}, nil
	}
	if err != nil {
		return nil, err
	}
	return byID(found), nil
}

// printVolume reports a change: v in JSON, otherwise the sentence.
func (a *app) printVolume(v *metapb.Volume, sentence string) error {
	return a.printLine(viewVolume(v), sentence)
}

// label names a volume in a message, such as "volume db (10GiB)".
func label(v *metapb.Volume) string {
	return fmt.Sprintf("%s %s (%s)", choose(v.GetSnapshot(), "snapshot", "volume"), text.Quote(v.GetName()), block.FormatSize(requestedSize(v)))
}
