package cli

import (
	"context"
	"slices"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) snapshotCommand() *cobra.Command {
	return group("snapshot", "Create, list, compare, revert to and delete snapshots of volumes",
		a.snapshotCreateCommand(), a.snapshotListCommand(), a.snapshotDiffCommand(), a.snapshotRevertCommand(), a.snapshotDeleteCommand())
}

func (a *app) snapshotCreateCommand() *cobra.Command {
	return &cobra.Command{
		Use: "create VOLUME SNAPSHOT", Short: "Take a snapshot of a volume, even while it is in use",
		Long: `Take a snapshot of a volume, even while it is in use. The snapshot is
crash-consistent and contains every acknowledged write. It uses additional space
only as the volume is overwritten. Repeating the command succeeds and changes
nothing.

To restore a snapshot: gabion volume create NAME --from SNAPSHOT`,
		Example:           "  gabion snapshot create db before-upgrade",
		ValidArgsFunction: a.completeVolume,
		Args:              exactArgs("name the volume and the snapshot", "VOLUME SNAPSHOT"),
		RunE: a.clientAction(func(ctx context.Context, c *client.Client, args []string) error {
			source, err := a.source(ctx, c, args[0])
			if err != nil {
				return err
			}
			v, err := c.CutVolume(ctx, &metapb.CutVolumeRequest{Source: source, Volume: &metapb.CreateVolumeRequest{Name: args[1]}, Snapshot: true})
			if err != nil {
				return err
			}
			return a.printVolume(v, label(v)+" is ready")
		}),
	}
}

func (a *app) snapshotListCommand() *cobra.Command {
	var volume string
	cmd := &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List snapshots by name", Args: cobra.NoArgs,
		Long: "List snapshots by name.\n\n" + usageHelp,
		RunE: a.clientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			in := &metapb.ListVolumesRequest{Snapshots: true}
			if volume != "" {
				found, err := a.findVolume(ctx, c, volume)
				if err != nil {
					return err
				}
				in.SourceId = found.GetVolume().GetId()
			}
			snapshots, err := apiclient.ListVolumes(ctx, c, in)
			if err != nil {
				return err
			}
			// An older server ignores the snapshot filter and lists its volumes.
			snapshots = slices.DeleteFunc(snapshots, func(v *metapb.Volume) bool { return !v.GetSnapshot() })
			views := viewAll(viewVolume, snapshots)
			return a.print(views, func(t *table) {
				t.row("NAME", "VOLUME", "SIZE", "USED", "AGE", "ID", "EXCLUSIVE")
				for _, v := range views {
					taken := age(v.Source.TakenAt)
					if v.Source.Pending {
						taken = "pending"
					}
					t.row(text.Quote(v.Name), text.Quote(v.Source.VolumeName), block.FormatSize(v.Size), block.FormatSize(v.Used), taken, v.ID, measuredSize(v.Exclusive))
				}
			})
		}),
	}
	cmd.Flags().StringVar(&volume, "volume", "", "list only the snapshots of this `VOLUME` (name or id)")
	return cmd
}

func (a *app) snapshotDeleteCommand() *cobra.Command {
	cmd := a.withVolumeArg(a.deleteCommand(true))
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
		return a.complete(cmd, args, &metapb.ListVolumesRequest{Snapshots: true})
	}
	return cmd
}
