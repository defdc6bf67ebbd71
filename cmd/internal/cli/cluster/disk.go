package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/base/text"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/view"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

// DiskCommand returns `gabion disk`.
func DiskCommand(a *app.App) *cobra.Command {
	return app.Group("disk", "List, add, drain, replace and remove the disks of the cluster",
		diskListCommand(a), diskAddCommand(a), a.WithDiskArg(diskSetCommand(a)), a.WithDiskArg(diskDrainCommand(a)),
		a.WithDiskArg(diskReplaceCommand(a)), a.WithDiskArg(diskRemoveCommand(a)), diskPrepareCommand(a), diskForgetCommand(a))
}

const diskArgumentHelp = `DISK is NODE:PATH, a disk id, or a unique prefix of an id: see "gabion disk list".`

var diskArgument = app.ExactArgs("name one disk, as NODE:PATH or by its id", "DISK")

// pathArgument checks the path of a new disk. It is on the server's machine, so it cannot be
// relative.
func pathArgument(path string) error {
	if !filepath.IsAbs(path) {
		return fmt.Errorf("PATH %.60q: must be an absolute path on the node", path)
	}
	return process.CheckPath("PATH", path)
}

const damageHelp = `DAMAGE is the number of corrupt blocks, damaged checksum pages and read errors since
the disk's server started, such as 12/0/1.`

// damage returns the DAMAGE column, which is empty for a sound disk.
func (d *diskView) damage() string {
	return app.Choose(d.CorruptBlocks+d.DamagedChecksumPages+d.ReadErrors == 0, "", fmt.Sprintf("%d/%d/%d", d.CorruptBlocks, d.DamagedChecksumPages, d.ReadErrors))
}

func diskListCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List disks by node and path", Args: cobra.NoArgs,
		Long: "List disks by node and path.\n\n" + drainColumnsHelp + "\n\n" + damageHelp,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			r, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
			if err != nil {
				return err
			}
			views := view.All(viewDisk, r.GetDisks())
			slices.SortFunc(views, func(a, b diskView) int { return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Path, b.Path)) })
			return a.Print(views, func(t *app.Table) {
				t.Row("NODE", "PATH", "STATE", "CAPACITY", "AVAILABLE", "MODE", "ID", "LEAVING", "LEFT", "TYPE", "DAMAGE", "PROBLEM")
				for _, d := range views {
					leaving, left := drainColumns(d.Drained, d.Lost, d.Left)
					t.Row(d.Node, d.Path, cmp.Or(d.Impairment, d.State), block.FormatSize(d.Capacity), block.FormatSize(d.Available), d.IOMode, d.ID, leaving, left, d.Type, d.damage(), d.Problem)
				}
			})
		}),
	}
}

func diskAddCommand(a *app.App) *cobra.Command {
	var in metapb.AddDiskRequest
	cmd := &cobra.Command{
		Use: "add NODE PATH", Short: "Add a disk to a running server",
		Long: `Add a disk to a running server. PATH is an empty directory on that node, normally
the root of a dedicated XFS file system, or a disk that was removed from this
cluster. The server remembers the disk, so its flags need no change. As in
other commands, you can also write NODE:PATH.

PATH can also be a block device, which the server formats with XFS if it is blank.
A server that does not run as root needs "gabion disk prepare" first.`,
		Example: "  gabion disk add n1 /disks/2\n  gabion disk add n1 /dev/sdc",
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 1 {
				if node, path, ok := strings.Cut(args[0], ":/"); ok {
					args = []string{node, "/" + path}
				}
			}
			if len(args) != 2 {
				return fmt.Errorf("name a node and a directory on it: %s NODE PATH", cmd.CommandPath())
			}
			in.Node, in.Path = args[0], args[1]
			return pathArgument(in.GetPath())
		},
		ValidArgsFunction: app.FirstArgument(a.CompleteNode),
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			d, err := c.AddDisk(ctx, &in)
			if err != nil {
				return err
			}
			return printDisk(a, d, fmt.Sprintf("is added: %s, %s", block.FormatSize(d.GetCapacity()), describeType(d)))
		}),
	}
	cmd.Flags().Var(app.DiskTypeFlag(&in.Type), "type", "type of the disk (default the server's --disk-type, or detected)")
	return cmd
}

func diskSetCommand(a *app.App) *cobra.Command {
	var diskType string
	cmd := &cobra.Command{
		Use: "set DISK --type NAME", Short: "Change the type of a disk", Args: diskArgument,
		Long: "Change the type of a disk. Volumes that require its former type move to other disks.\n" + diskArgumentHelp,
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		if !cmd.Flags().Changed("type") {
			return process.Usagef("nothing to change: add --type NAME")
		}
		return withDisk(ctx, a, args[0], func(ctx context.Context, c *client.Client, d *metapb.Disk) error {
			d, err := c.SetDisk(ctx, &metapb.SetDiskRequest{Disk: d.GetId(), Type: diskType})
			if err != nil {
				return err
			}
			return printDisk(a, d, "has "+describeType(d))
		})
	})
	cmd.Flags().Var(app.DiskTypeFlag(&diskType), "type", "nvme, ssd, hdd or a name of your own; auto returns to the type that the server reports")
	return cmd
}

func diskRemoveCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "remove DISK", Aliases: []string{"rm"}, Short: "Remove a disk, so that it can be unmounted", Args: diskArgument,
		Long: `Remove a disk from its server, so that it can be unmounted. A working disk must be
empty: use "gabion disk drain" first. A failed disk can be removed if working disks
hold all its data in sync; its replicas are then rebuilt at once.

No files are deleted, and "gabion disk add" puts the disk back.
` + diskArgumentHelp,
		RunE: a.Action(func(ctx context.Context, args []string) error {
			return withDisk(ctx, a, args[0], func(ctx context.Context, c *client.Client, d *metapb.Disk) error {
				if _, err := c.RemoveDisk(ctx, &metapb.RemoveDiskRequest{Disk: d.GetId()}); err != nil {
					return err
				}
				d.Removed = true
				return printDisk(a, d, "is removed, and can be unmounted")
			})
		}),
	}
}

// withDisk is like WithClient, for a command whose argument names a disk.
func withDisk(ctx context.Context, a *app.App, text string, f func(context.Context, *client.Client, *metapb.Disk) error) error {
	return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
		d, err := app.FindDisk(ctx, c, text)
		if err != nil {
			return err
		}
		return f(ctx, c, d)
	})
}

func printDisk(a *app.App, d *metapb.Disk, outcome string) error {
	return a.PrintLine(viewDisk(d), "disk "+metadata.DiskName(d)+" "+outcome)
}

func describeType(d *metapb.Disk) string {
	name := placement.DiskType(d)
	return app.Choose(name == "", "no type", "type "+name)
}

const diskReplaceHelp = `Replace a disk with an empty one on the same running server.

If the old disk works, mount the new one at another PATH. The command adds it,
drains the old disk, waits, and removes the old disk. Redundancy never drops.
The wait has no time limit unless --timeout is given.

If the old disk has failed, mount the new one in its place, or give a PATH. The
command returns when the rebuild can start, without waiting for --rebuild-after.

Repeat the command to resume it after an interruption.
` + diskArgumentHelp

func diskReplaceCommand(a *app.App) *cobra.Command {
	var diskType string
	cmd := &cobra.Command{
		Use: "replace DISK [PATH]", Short: "Replace a working or failed disk with an empty one", Long: diskReplaceHelp,
		Example: "  gabion disk replace n1:/disks/1 /disks/2\n  gabion disk replace n1:/disks/1",
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 2 {
				return pathArgument(args[1])
			}
			return diskArgument(cmd, args)
		},
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		var old, added *metapb.Disk
		err := a.WithClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
			if old, err = diskToReplace(ctx, c, args[0]); err != nil {
				return err
			}
			in := &metapb.AddDiskRequest{Node: old.GetNode(), Path: old.GetPath(), Type: app.Choose(cmd.Flags().Changed("type"), diskType, old.GetAssignedType())}
			if len(args) == 2 {
				in.Path = filepath.Clean(args[1])
			}
			added, err = addReplacement(ctx, c, old, in)
			return err
		})
		if err != nil {
			return err
		}
		if added.GetId() == old.GetId() {
			return printDisk(a, added, "works again, and was kept")
		}
		if err := retireDisk(ctx, a, cmd, old); err != nil {
			return fmt.Errorf("disk %s is added, but the replacement is not finished: %w", metadata.DiskName(added), err)
		}
		return printDisk(a, added, "has replaced "+metadata.DiskName(old)+
			app.Choose(old.GetState() == metapb.Disk_FAILED, ": `gabion rebalance` shows the rebuild", ", which can be unmounted"))
	})
	cmd.Flags().Var(app.DiskTypeFlag(&diskType), "type", "type of the new disk (default the type assigned to the old one, otherwise auto)")
	return cmd
}

// diskToReplace is like FindDisk, but also finds a disk that an interrupted replacement has
// removed. That disk has no node any more, so it takes the one in NODE:PATH.
func diskToReplace(ctx context.Context, c metapb.MetadataClient, text string) (*metapb.Disk, error) {
	d, err := app.FindDisk(ctx, c, text)
	if node, path, ok := strings.Cut(text, ":"); ok && errors.Is(err, block.ErrNotFound) {
		if orphan, _ := app.FindDisk(ctx, c, ":"+path); orphan.GetRemoved() {
			orphan.Node = node
			return orphan, nil
		}
	}
	if err == nil && d.GetNode() == "" {
		err = fmt.Errorf("%w: no node has disk %s any more: use `gabion disk add NODE PATH` and `gabion disk remove %s`",
			block.ErrPrecondition, metadata.DiskName(d), d.GetId())
	}
	return d, err
}

// addReplacement adds the new disk. If it has the old one's path, the old one must go first.
func addReplacement(ctx context.Context, c metapb.MetadataClient, old *metapb.Disk, in *metapb.AddDiskRequest) (*metapb.Disk, error) {
	if in.GetPath() != old.GetPath() {
		return c.AddDisk(ctx, in)
	}
	if old.GetState() != metapb.Disk_FAILED {
		return nil, fmt.Errorf("%w: disk %s has not failed: mount the new disk elsewhere, and give its PATH", block.ErrPrecondition, metadata.DiskName(old))
	}
	if _, err := c.RemoveDisk(ctx, &metapb.RemoveDiskRequest{Disk: old.GetId()}); err != nil {
		return nil, err
	}
	added, err := c.AddDisk(ctx, in)
	if err != nil {
		return nil, fmt.Errorf("%w. The old disk is removed; finish with `gabion disk add %s %s%s`",
			err, in.GetNode(), text.Quote(in.GetPath()), app.Choose(in.GetType() == "", "", " --type "+in.GetType()))
	}
	return added, nil
}

// retireDisk removes a disk, and drains it first if it works.
func retireDisk(ctx context.Context, a *app.App, cmd *cobra.Command, d *metapb.Disk) error {
	if d.GetState() != metapb.Disk_FAILED {
		if _, err := app.Call(ctx, a, metapb.MetadataClient.Drain, &metapb.DrainRequest{Disk: d.GetId()}); err != nil {
			return err
		}
		if _, err := awaitDrain(ctx, a, cmd, []*metapb.Disk{d}); err != nil {
			return err
		}
	}
	_, err := app.Call(ctx, a, metapb.MetadataClient.RemoveDisk, &metapb.RemoveDiskRequest{Disk: d.GetId()})
	return err
}
