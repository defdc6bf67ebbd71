package backup

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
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

const forceHelp = "replace an existing file, or write to a block device"

// ExportCommand returns `gabion volume export`.
func ExportCommand(a *app.App) *cobra.Command {
	var force, incomplete bool
	cmd := a.WithVolumeArg(&cobra.Command{
		Use: "export NAME FILE", Short: "Write a volume or a snapshot to a raw image",
		Long: `Write a volume or a snapshot to a raw image: a sparse file, or a block device.
A volume is read through a temporary snapshot, so it can stay in use. The file
appears under its name only when it is whole. Repeating the command resumes it,
and adds what has changed in the volume since.`,
		Example: "  gabion volume export db db.img",
		RunE: longAction(a, "exporting", func(ctx context.Context, args []string, m *meter) error {
			return withCluster(ctx, a, m, args[0], func(ctx context.Context, c transfer.Cluster, v *metapb.Volume) error {
				image, err := c.Export(ctx, v, transfer.Destination{Path: args[1], Overwrite: force}, transfer.Options{AllowIncomplete: incomplete, Progress: m.report})
				m.Clear()
				return printImage(a, image, err, v.GetName(), v.GetPolicy().GetEncrypted())
			})
		}),
	})
	cmd.Args = namedArgs("volume name", "image file")
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		if len(args) == 1 {
			return nil, cobra.ShellCompDirectiveDefault
		}
		return a.CompleteVolume(cmd, args, prefix)
	}
	cmd.Flags().BoolVar(&force, "force", false, forceHelp)
	addIncompleteFlag(cmd, &incomplete)
	return cmd
}

// imageView describes a raw image that a command wrote.
type imageView struct {
	File      string        `json:"file"`
	Size      int64         `json:"size"`
	BlockSize int           `json:"block_size"`
	TakenAt   time.Time     `json:"taken_at"`            // the point in time that it shows
	LUKS      bool          `json:"encrypted,omitempty"` // it is a LUKS2 container
	Missing   backup.Ranges `json:"missing,omitempty"`
}

// printImage reports the result of writing the image of a volume.
func printImage(a *app.App, w transfer.Written, err error, volume string, luks bool) error {
	v := imageView{w.Path, w.Size, w.BlockSize, w.TakenAt, luks, backup.MissingIn(err)}
	if err != nil && v.Missing == nil {
		return err
	}
	line := fmt.Sprintf("%s (%s) holds %s%s%s as of %s, with block size %d", v.File, block.FormatSize(v.Size), app.Choose(v.Missing != nil, "a part of ", ""),
		app.Choose(luks, "the LUKS2 container of ", ""), text.Quote(volume), app.LocalTime(v.TakenAt), v.BlockSize)
	return printResult(a, v, line, v.Missing, v.File, checkFileSystem)
}
