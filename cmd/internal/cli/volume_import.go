package cli

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/backup/transfer"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (a *app) volumeImportCommand() *cobra.Command {
	var raw bool
	cmd := &cobra.Command{
		Use: "import NAME FILE", Short: "Create a volume from a raw image", Args: namedArgs("volume name", "image file"),
		Long: `Create a volume from a raw image: a file, or a block device that is not in use.
Holes and zeros take no space. The volume cannot be used until it is complete.
Repeating the command resumes the import of an unchanged file.

With --encrypted, the image must be a LUKS2 container, such as the export of an
encrypted volume.`,
		Example: "  gabion volume import db db.img --replicas 3",
	}
	flags := addNewVolumeFlags(cmd, "image")
	cmd.Flags().BoolVar(&raw, "raw", false, "import the bytes as they are, even if they look like qcow2 or an archive")
	cmd.RunE = a.longAction("importing", func(ctx context.Context, args []string, m *meter) error {
		in, err := flags.request(args[0])
		if err != nil {
			return err
		}
		image, err := transfer.OpenInput(args[1], raw)
		if err != nil {
			return err
		}
		defer image.Close()
		if image.IsLUKS() && !in.GetPolicy().GetEncrypted() {
			a.notice("the image is a LUKS2 container, which consumers unlock only in a volume imported with --encrypted")
		}
		return a.withCluster(ctx, m, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) error {
			v, err := c.Import(ctx, image, in, m.report)
			if m.clear(); err != nil {
				return err
			}
			return a.printVolume(v, label(v)+" is ready")
		})
	})
	return cmd
}

func (a *app) volumeReleaseCommand() *cobra.Command {
	return &cobra.Command{
		Use: "release NAME", Short: "Keep a volume whose restore or import a quorum recovery has suspended",
		Long: `Keep a volume whose restore or import a quorum recovery has suspended, and make it
usable as it is. The recovered metadata cannot tell whether the volume was
complete, so run this only if you know that it was. Otherwise delete the volume.`,
		RunE: a.volumeAction(func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
			v, err := c.UpdateLoad(ctx, &metapb.UpdateLoadRequest{VolumeId: found.GetVolume().GetId(), Step: metapb.UpdateLoadRequest_RELEASE})
			if err != nil {
				return err
			}
			return a.printVolume(v, label(v)+" is ready")
		}),
	}
}
