package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) diskCommand() *cobra.Command {
	return group("disk", "List, add, drain, replace and remove the disks of the cluster",
		a.diskListCommand(), a.diskAddCommand(), a.withDiskArg(a.diskSetCommand()), a.withDiskArg(a.diskDrainCommand()),
		a.withDiskArg(a.diskReplaceCommand()), a.withDiskArg(a.diskRemoveCommand()))
}

const diskArgumentHelp = `DISK is NODE:PATH, a disk id, or a unique prefix of an id: see "gabion disk list".`

var diskArgument = exactArgs("name one disk, as NODE:PATH or by its id", "DISK")

// pathArgument checks the path of a new disk. It is on the server's machine, so it cannot be relative.
func pathArgument(path string) error {
	if !filepath.IsAbs(path) {
		return fmt.Errorf("PATH %.60q: must be an absolute path on the node", path)
	}
	return process.CheckPath("PATH", path)
}

// diskTypeFlag is the name of a disk type, or "auto", which it stores as "".
type diskTypeFlag struct{ name *string }

const autoType = "auto"

func (f diskTypeFlag) Type() string { return "NAME" }

func (f diskTypeFlag) String() string { return *f.name }

func (f diskTypeFlag) Set(s string) error {
	if s == autoType {
		*f.name = ""
		return nil
	}
	if err := metapb.ValidateDiskType(s); err != nil {
		return errors.New(strings.TrimPrefix(err.Error(), block.ErrInvalid.Error()+": "))
	}
	*f.name = s
	return nil
}

const damageHelp = `DAMAGE is the number of corrupt blocks, damaged checksum pages and read errors since
the disk's server started, such as 12/0/1.`

// damage returns the DAMAGE column, which is empty for a sound disk.
func (d *diskView) damage() string {
	return choose(d.CorruptBlocks+d.DamagedChecksumPages+d.ReadErrors == 0, "", fmt.Sprintf("%d/%d/%d", d.CorruptBlocks, d.DamagedChecksumPages, d.ReadErrors))
}

func (a *app) diskListCommand() *cobra.Command {
	return &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List disks by node and path", Args: cobra.NoArgs,
		Long: "List disks by node and path.\n\n" + drainColumnsHelp + "\n\n" + damageHelp,
		RunE: a.clientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			r, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
			if err != nil {
				return err
			}
			views := viewAll(viewDisk, r.GetDisks())
			slices.SortFunc(views, func(a, b diskView) int { return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Path, b.Path)) })
			return a.print(views, func(t *table) {
				t.row("NODE", "PATH", "STATE", "CAPACITY", "AVAILABLE", "MODE", "ID", "LEAVING", "LEFT", "TYPE", "DAMAGE", "PROBLEM")
				for _, d := range views {
					leaving, left := drainColumns(d.Drained, d.Lost, d.Left)
					t.row(d.Node, d.Path, cmp.Or(d.Impairment, d.State), block.FormatSize(d.Capacity), block.FormatSize(d.Available), d.IOMode, d.ID, leaving, left, d.Type, d.damage(), d.Problem)
				}
			})
		}),
	}
}

func (a *app) diskAddCommand() *cobra.Command {
	var in metapb.AddDiskRequest
	cmd := &cobra.Command{
		Use: "add NODE PATH", Short: "Add a disk to a running server",
		Long: `Add a disk to a running server. PATH is an empty directory on that node, normally
the root of a dedicated XFS file system, or a disk that was removed from this
cluster. The server remembers the disk, so its flags need no change. As in
other commands, you can also write NODE:PATH.`,
		Example: "  gabion disk add n1 /disks/2",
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
		ValidArgsFunction: firstArgument(a.completeNode),
		RunE: a.clientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			d, err := c.AddDisk(ctx, &in)
			if err != nil {
				return err
			}
			return a.printDisk(d, fmt.Sprintf("is added: %s, %s", block.FormatSize(d.GetCapacity()), describeType(d)))
		}),
	}
	cmd.Flags().Var(diskTypeFlag{&in.Type}, "type", "type of the disk (default the server's --disk-type, or detected)")
	return cmd
}

func (a *app) diskSetCommand() *cobra.Command {
	var diskType string
	cmd := &cobra.Command{
		Use: "set DISK --type NAME", Short: "Change the type of a disk", Args: diskArgument,
		Long: "Change the type of a disk. Volumes that require its former type move to other disks.\n" + diskArgumentHelp,
	}
	cmd.RunE = a.action(func(ctx context.Context, args []string) error {
		if !cmd.Flags().Changed("type") {
			return process.Usagef("nothing to change: add --type NAME")
		}
		return a.withDisk(ctx, args[0], func(ctx context.Context, c *client.Client, d *metapb.Disk) error {
			d, err := c.SetDisk(ctx, &metapb.SetDiskRequest{Disk: d.GetId(), Type: diskType})
			if err != nil {
				return err
			}
			return a.printDisk(d, "has "+describeType(d))
		})
	})
	cmd.Flags().Var(diskTypeFlag{&diskType}, "type", "nvme, ssd, hdd or a name of your own; auto returns to the type that the server reports")
	return cmd
}

func (a *app) diskRemoveCommand() *cobra.Command {
	return &cobra.Command{
		Use: "remove DISK", Aliases: []string{"rm"}, Short: "Remove a disk, so that it can be unmounted", Args: diskArgument,
		Long: `Remove a disk from its server, so that it can be unmounted. A working disk must be
empty: use "gabion disk drain" first. A failed disk can be removed if working disks
hold all its data in sync; its replicas are then rebuilt at once.

No files are deleted, and "gabion disk add" puts the disk back.
` + diskArgumentHelp,
		RunE: a.action(func(ctx context.Context, args []string) error {
			return a.withDisk(ctx, args[0], func(ctx context.Context, c *client.Client, d *metapb.Disk) error {
				if _, err := c.RemoveDisk(ctx, &metapb.RemoveDiskRequest{Disk: d.GetId()}); err != nil {
					return err
				}
				d.Removed = true
				return a.printDisk(d, "is removed, and can be unmounted")
			})
		}),
	}
}

// withDisk is like withClient, for a command whose argument names a disk.
func (a *app) withDisk(ctx context.Context, text string, f func(context.Context, *client.Client, *metapb.Disk) error) error {
	return a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
		d, err := findDisk(ctx, c, text)
		if err != nil {
			return err
		}
		return f(ctx, c, d)
	})
}

func (a *app) printDisk(d *metapb.Disk, outcome string) error {
	return a.printLine(viewDisk(d), "disk "+metadata.DiskName(d)+" "+outcome)
}

func describeType(d *metapb.Disk) string {
	name := placement.DiskType(d)
	return choose(name == "", "no type", "type "+name)
}
