package backup

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// ImportCommand returns `gabion volume import`.
func ImportCommand(a *app.App) *cobra.Command {
	var raw bool
	cmd := &cobra.Command{
		Use: "import NAME FILE", Short: "Create a volume from a raw image", Args: namedArgs("volume name", "image file"),
		Long: `Create a volume from a raw image: a file, a block device that is not in use, or -
for standard input. It may be compressed with gzip, zstd, xz or bzip2. Holes and
zeros take no space. The block size defaults to the sector size that the image
needs, or to 512 if it does not say. The volume cannot be used until it is
complete. Repeating the command resumes the import of an unchanged, uncompressed
file, and restarts any other.

The command refuses an image that is shorter than its partition table or file
system says. A pipe must fill --size: give the length of the decompressed image,
rounded up to 4096 bytes. An import of a pipe that may still be running is not
restarted.

With --encrypted, the image must be a LUKS2 container, such as the export of an
encrypted volume.`,
		Example: "  gabion volume import db db.img --replicas 3\n  ssh old-host gzip -c /srv/db.img | gabion volume import db - --size 20GiB",
	}
	flags := addNewVolumeFlags(cmd, "image")
	cmd.Flags().BoolVar(&raw, "raw", false, "import the bytes as they are, even if they look truncated, or like qcow2, an archive or compressed data")
	cmd.RunE = longAction(a, "importing", func(ctx context.Context, args []string, m *meter) error {
		in, err := flags.requestOver(args[0], nil)
		if err != nil {
			return err
		}
		image, err := transfer.OpenInput(ctx, args[1], raw)
		if err != nil {
			return err
		}
		defer image.Close()
		if image.IsLUKS() && !in.GetPolicy().GetEncrypted() {
			a.Notice("the image is a LUKS2 container, which consumers unlock only in a volume imported with --encrypted")
		}
		return withCluster(ctx, a, m, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) error {
			v, err := c.Import(ctx, image, in, m.report)
			if m.Clear(); err != nil {
				return err
			}
			return a.PrintVolume(v, app.Label(v)+" is ready")
		})
	})
	return cmd
}
