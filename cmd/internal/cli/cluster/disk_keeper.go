package cluster

import (
	"context"
	"fmt"
	"sync"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/server/rawdisk"
)

const diskKeeperHelp = `Maintain the block devices of a server that may not do so itself. Run it as root
beside the server, with the flags of "gabion disk prepare". The chart and the
Debian package do that, and a server that runs as root needs no keeper.

The keeper trims the file systems, grows them with their devices, and mounts them
again after a failure. It formats a device only for "gabion disk add" and
"gabion disk replace", and only if --device or --allow-file names it.

It listens only on a UNIX socket in --data. The mounts stay when it stops.`

func diskKeeperCommand(a *app.App) *cobra.Command {
	var flags deviceFlags
	var config rawdisk.KeeperConfig
	cmd := &cobra.Command{
		Use: "keeper --data DIR --device [NODE=]PATH...", Short: "Maintain block devices of this machine for an unprivileged server", Long: diskKeeperHelp,
		Example: "  gabion disk keeper --data /var/lib/gabion --device /dev/sdb",
		Args:    onlyServerFlags,
		RunE: a.Action(func(ctx context.Context, serverFlags []string) (err error) {
			if config.Host, config.Listed, err = flags.resolve(serverFlags); err != nil {
				return err
			}
			if !rawdisk.Privileged() {
				return fmt.Errorf("%w: the disk keeper needs CAP_SYS_ADMIN: run it as root, and in a container with the privileged flag", block.ErrPermission)
			}
			if config.Log, err = (&process.Options{LogLevel: "info", LogFormat: "auto"}).Logger(a.Err); err != nil {
				return err
			}
			config.TrimInterval = flags.trimInterval
			config.Log.Info("keeping block devices", "devices", config.Listed, "path", config.Host.Mounts())
			keeper := rawdisk.NewKeeper(config)
			var serving sync.WaitGroup
			serving.Go(func() { keeper.Serve(ctx) })
			keeper.Run(ctx)
			serving.Wait()
			return nil
		}),
	}
	f := cmd.Flags()
	flags.add(f)
	flags.addTrimInterval(f)
	f.StringVar(&config.AllowFile, "allow-file", "", "`FILE` with further devices that may be formatted on request: one name or pattern per line.\n"+
		"It is read for every request, and may be missing")
	f.StringVar(&config.Unit, "unit", "", "warn in \"gabion status\" while the systemd unit `NAME` is not enabled")
	return cmd
}
