package cluster

import (
	"context"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/server/rawdisk"
)

const diskHoldHelp = `Keep Gabion from mounting a block device again, so that xfs_repair can run beside
the server. Run it on the disk's machine, or in its server's container. It does
not unmount a working file system. The hold lasts until --undo, also across reboots.

DEVICE is the device or the path that "gabion disk list" shows.`

func diskHoldCommand(a *app.App) *cobra.Command {
	var data string
	var undo bool
	cmd := &cobra.Command{
		Use: "hold --data DIR DEVICE", Short: "Keep a block device unmounted for a repair", Long: diskHoldHelp,
		Example: "  gabion disk hold --data /var/lib/gabion /dev/sdb\n  gabion disk hold --data /var/lib/gabion /dev/sdb --undo",
		Args:    app.ExactArgs("name one device", "DEVICE"),
		RunE: a.Action(func(ctx context.Context, args []string) error {
			data, err := dataDirectory(data)
			if err != nil {
				return err
			}
			d, err := rawdisk.Recorded(data).Hold(ctx, filepath.Clean(args[0]), !undo)
			if err != nil {
				return err
			}
			return a.PrintLine(d, "device "+d.Seen.Device+app.Choose(undo, " is no longer held", " is held: Gabion will not remount "+d.Path))
		}),
	}
	cmd.Flags().StringVar(&data, "data", "", "the server's --data `DIR`")
	cmd.Flags().BoolVar(&undo, "undo", false, "end the hold")
	return cmd
}
