package cli

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/backup/transfer"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const forceHelp = "replace an existing file, or write to a block device"

func (a *app) volumeExportCommand() *cobra.Command {
	var force bool
	cmd := a.withVolumeArg(&cobra.Command{
		Use: "export NAME FILE", Short: "Write a volume or a snapshot to a raw image",
		Long: `Write a volume or a snapshot to a raw image: a sparse file, or a block device.
A volume is read through a temporary snapshot, so it can stay in use. If its
disks lack reflink, it must be detached instead. The file appears under its name
only when it is whole. Repeating the command resumes.`,
		Example: "  gabion volume export db db.img",
		RunE: a.longAction("exporting", func(ctx context.Context, args []string, m *meter) error {
			return a.withCluster(ctx, m, args[0], func(ctx context.Context, c transfer.Cluster, v *metapb.Volume) error {
				image, err := c.Export(ctx, v, transfer.Destination{Path: args[1], Overwrite: force}, m.report)
				if m.clear(); err != nil {
					return err
				}
				return a.printImage(imageView{args[1], image.Size, image.TakenAt, v.GetPolicy().GetEncrypted()}, text.Quote(v.GetName()))
			})
		}),
	})
	cmd.Args = namedArgs("volume name", "image file")
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		if len(args) == 1 {
			return nil, cobra.ShellCompDirectiveDefault
		}
		return a.completeVolume(cmd, args, prefix)
	}
	cmd.Flags().BoolVar(&force, "force", false, forceHelp)
	return cmd
}
