package cluster

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/server/rawdisk"
	"github.com/gabion-storage/gabion/server/replica"
	"github.com/gabion-storage/gabion/server/vfs"
)

const diskPrepareHelp = `Format and mount block devices of this machine, for a server that may not do so
itself. It needs root, contacts no server, and is safe to repeat.

A blank device is formatted with XFS once. Later runs mount that file system by
its UUID, whatever the device is called then. A device with a signature, a
partition, a holder, unknown data or a read error is left unchanged.

A refused or missing device is reported here and in "gabion status". The command
fails because of one only if the server is new and would have no disk.

The flags of "gabion server" may follow "--". Their --data, --overwrite and the
devices in their --disk then apply.`

func diskPrepareCommand(a *app.App) *cobra.Command {
	var flags deviceFlags
	var allowFile string
	cmd := &cobra.Command{
		Use: "prepare --data DIR --device [NODE=]PATH...", Short: "Format and mount block devices of this machine", Long: diskPrepareHelp,
		Example: "  gabion disk prepare --data /var/lib/gabion --device /dev/sdb --device /dev/sdc",
		Args:    onlyServerFlags,
		RunE: a.Action(func(ctx context.Context, serverFlags []string) error {
			host, listed, err := flags.resolve(serverFlags)
			if err != nil {
				return err
			}
			if err := host.AdoptAllowed(ctx, allowFile, listed); err != nil {
				return err
			}
			return prepareDisks(ctx, a, host, listed)
		}),
	}
	flags.add(cmd.Flags())
	cmd.Flags().StringVar(&allowFile, "allow-file", "", "the keeper's `FILE` of further devices. A server with an empty --data takes over the\n"+
		"Gabion file systems on them; this command never formats them")
	return cmd
}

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

func onlyServerFlags(cmd *cobra.Command, args []string) error {
	if cmd.ArgsLenAtDash() == 0 {
		return nil
	}
	return cobra.NoArgs(cmd, args)
}

// deviceFlags are those of `disk prepare` and `disk keeper`.
type deviceFlags struct {
	data, mounts, node string
	devices, overwrite []string
	noFollow           bool
	trimInterval       time.Duration
}

func (d *deviceFlags) add(f *pflag.FlagSet) {
	f.SortFlags, d.trimInterval = false, rawdisk.DefaultTrimInterval
	f.StringVar(&d.data, "data", "", "the server's --data `DIR`; its owner gets the new file systems")
	f.StringVar(&d.mounts, "mounts", "", "`DIR` for the mount points (default --data with the suffix -disks)")
	f.BoolVar(&d.noFollow, "no-follow", false, "refuse symbolic links as --data and --mounts; use it if the server can write to their parent")
	f.StringVar(&d.node, "node", "", "`NAME` of this node, for --device NODE=PATH (default this host's name)")
	f.StringArrayVar(&d.devices, "device", nil, "a block device, as `[NODE=]PATH`; repeat the flag for each. The entries for this node\n"+
		"replace those without a node, and NODE= lists none")
	f.StringSliceVar(&d.overwrite, "overwrite", nil, "format a device although it has unknown data with this `FINGERPRINT`, which its refusal names")
}

func (d *deviceFlags) addTrimInterval(f *pflag.FlagSet) {
	f.Var(app.IntervalFlag(&d.trimInterval), "trim-interval", "trim the file systems this often; 0 disables this")
}

// applyServerFlags takes what concerns devices from the flags of a server.
func (d *deviceFlags) applyServerFlags(flags []string) error {
	f := pflag.NewFlagSet("server", pflag.ContinueOnError)
	f.ParseErrorsAllowlist.UnknownFlags = true
	f.SetOutput(io.Discard)
	f.StringVar(&d.data, "data", d.data, "")
	d.addTrimInterval(f)
	disks, overwrite := f.StringSlice("disk", nil, ""), f.StringSlice("overwrite", nil, "")
	if err := f.Parse(flags); err != nil {
		return process.Usagef("the server's flags: %w", err)
	}
	d.devices = append(d.devices, slices.DeleteFunc(*disks, func(path string) bool { return !rawdisk.IsDevice(path) })...)
	d.overwrite = append(d.overwrite, *overwrite...)
	return nil
}

// resolve returns the host that the flags describe, and the devices of this node.
func (d *deviceFlags) resolve(serverFlags []string) (host *rawdisk.Host, listed []string, err error) {
	if d.node, err = process.NodeName(d.node); err != nil {
		return nil, nil, err
	}
	if err := d.applyServerFlags(serverFlags); err != nil {
		return nil, nil, err
	}
	if err := rawdisk.CheckFingerprints(d.overwrite...); err != nil {
		return nil, nil, process.Usagef("--overwrite: %w", err)
	}
	if listed, err = devicesOf(d.node, d.devices); err != nil {
		return nil, nil, err
	}
	if d.data, err = dataDirectory(d.data); err == nil && d.mounts != "" {
		d.mounts, err = filepath.Abs(d.mounts)
	}
	host = rawdisk.New(d.data, d.mounts)
	host.Overwrite, host.NoFollow = d.overwrite, d.noFollow
	return host, listed, err
}

func dataDirectory(flag string) (string, error) {
	if flag == "" {
		return "", process.Usagef("name the server's data directory: add --data DIR")
	}
	return filepath.Abs(flag)
}

// devicesOf selects a node's devices from the values of --device.
func devicesOf(node string, flags []string) ([]string, error) {
	lists := map[string][]string{}
	for _, flag := range flags {
		owner, path, ok := strings.Cut(flag, "=")
		if !ok || filepath.IsAbs(flag) {
			owner, path = "", flag
		}
		list := lists[owner]
		switch {
		case owner != "" && path == "":
		case !filepath.IsAbs(path):
			return nil, process.Usagef("--device %.80q: must be an absolute path, such as /dev/sdb, or NODE=PATH", flag)
		case !slices.Contains(list, filepath.Clean(path)):
			list = append(list, filepath.Clean(path))
		}
		if err := process.CheckPath("--device", path); err != nil {
			return nil, err
		}
		lists[owner] = list
	}
	if own, ok := lists[node]; ok {
		return own, nil
	}
	return lists[""], nil
}

func prepareDisks(ctx context.Context, a *app.App, host *rawdisk.Host, listed []string) error {
	disks, err := host.Prepare(ctx, listed)
	if err != nil {
		return err
	}
	problems := rawdisk.Problems(disks)
	// A member of a cluster must start even without disks, because it may be a voter.
	if others, _ := os.ReadDir(host.Mounts()); len(problems) > 0 && len(others) == 0 && host.ServerIsNew() {
		return fmt.Errorf("%w: no listed device can be used: %s", block.ErrPrecondition, strings.Join(problems, "; "))
	}
	return a.Print(append([]rawdisk.Disk{}, disks...), func(t *app.Table) {
		t.Row("LISTED AS", "DEVICE", "PATH", "PROBLEM")
		for _, d := range disks {
			t.Row(strings.Join(d.Names, ","), d.Device, d.Path, d.Problem)
		}
	})
}

const diskForgetHelp = `Forget which disk a listed device name stood for, after "gabion disk remove".
Run it on the disk's machine, or in its server's container. It changes no device.
"gabion disk add" and "gabion disk replace" do not need it.

At the server's next start, the old file system is unmounted. If the name is
still listed, the blank device that has it then is formatted.`

func diskForgetCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use: "forget --data DIR DEVICE", Short: "Free the name of a removed block device for a new one", Long: diskForgetHelp,
		Example: "  gabion disk forget --data /var/lib/gabion /dev/sdb",
		Args:    app.ExactArgs("name one device, as it was listed", "DEVICE"),
	}
	return withRecordedDevice(a, cmd, func(ctx context.Context, data, device string) error {
		paths, err := replica.RecordedPaths(vfs.OS{}, data)
		if err != nil {
			return err
		}
		if err := rawdisk.Recorded(data).Forget(ctx, device, paths); err != nil {
			return err
		}
		return a.PrintLine(rawdisk.Disk{Names: []string{device}}, "device "+device+" is forgotten")
	})
}

const diskHoldHelp = `Keep Gabion from mounting a block device again, so that xfs_repair can run beside
the server. Run it on the disk's machine, or in its server's container. It does
not unmount a working file system. The hold lasts until --undo, also across reboots.

DEVICE is the device or the path that "gabion disk list" shows.`

func diskHoldCommand(a *app.App) *cobra.Command {
	var undo bool
	cmd := &cobra.Command{
		Use: "hold --data DIR DEVICE", Short: "Keep a block device unmounted for a repair", Long: diskHoldHelp,
		Example: "  gabion disk hold --data /var/lib/gabion /dev/sdb\n  gabion disk hold --data /var/lib/gabion /dev/sdb --undo",
		Args:    app.ExactArgs("name one device", "DEVICE"),
	}
	cmd.Flags().BoolVar(&undo, "undo", false, "end the hold")
	return withRecordedDevice(a, cmd, func(ctx context.Context, data, device string) error {
		d, err := rawdisk.Recorded(data).Hold(ctx, device, !undo)
		if err != nil {
			return err
		}
		return a.PrintLine(d, "device "+d.Seen.Device+app.Choose(undo, " is no longer held", " is held: Gabion will not remount "+d.Path))
	})
}

// withRecordedDevice completes a command that changes what a server's --data records of one device.
func withRecordedDevice(a *app.App, cmd *cobra.Command, f func(ctx context.Context, data, device string) error) *cobra.Command {
	flag := cmd.Flags().String("data", "", "the server's --data `DIR`")
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		data, err := dataDirectory(*flag)
		if err != nil {
			return err
		}
		return f(ctx, data, filepath.Clean(args[0]))
	})
	return cmd
}
