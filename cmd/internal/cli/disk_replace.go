package cli

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const diskReplaceHelp = `Replace a disk with an empty one on the same running server.

If the old disk works, mount the new one at another PATH. The command adds it,
drains the old disk, waits, and removes the old disk. Redundancy never drops.
The wait has no time limit unless --timeout is given.

If the old disk has failed, mount the new one in its place, or give a PATH. The
command returns when the rebuild can start, without waiting for --rebuild-after.

Repeat the command to resume it after an interruption.
` + diskArgumentHelp

func (a *app) diskReplaceCommand() *cobra.Command {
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
	cmd.RunE = a.action(func(ctx context.Context, args []string) error {
		var old, added *metapb.Disk
		err := a.withClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
			if old, err = diskToReplace(ctx, c, args[0]); err != nil {
				return err
			}
			in := &metapb.AddDiskRequest{Node: old.GetNode(), Path: old.GetPath(), Type: choose(cmd.Flags().Changed("type"), diskType, old.GetAssignedType())}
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
			return a.printDisk(added, "works again, and was kept")
		}
		if err := a.retireDisk(ctx, cmd, old); err != nil {
			return fmt.Errorf("disk %s is added, but the replacement is not finished: %w", metadata.DiskName(added), err)
		}
		return a.printDisk(added, "has replaced "+metadata.DiskName(old)+
			choose(old.GetState() == metapb.Disk_FAILED, ": `gabion rebalance` shows the rebuild", ", which can be unmounted"))
	})
	cmd.Flags().Var(diskTypeFlag{&diskType}, "type", "type of the new disk (default the type assigned to the old one, otherwise auto)")
	return cmd
}

// diskToReplace is like findDisk, but also finds a disk that an interrupted replacement has removed.
// That disk has no node any more, so it takes the one in NODE:PATH.
func diskToReplace(ctx context.Context, c metapb.MetadataClient, text string) (*metapb.Disk, error) {
	d, err := findDisk(ctx, c, text)
	if node, path, ok := strings.Cut(text, ":"); ok && errors.Is(err, block.ErrNotFound) {
		if orphan, _ := findDisk(ctx, c, ":"+path); orphan.GetRemoved() {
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
			err, in.GetNode(), text.Quote(in.GetPath()), choose(in.GetType() == "", "", " --type "+in.GetType()))
	}
	return added, nil
}

// retireDisk removes a disk, and drains it first if it works.
func (a *app) retireDisk(ctx context.Context, cmd *cobra.Command, d *metapb.Disk) error {
	if d.GetState() != metapb.Disk_FAILED {
		err := a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
			_, err := c.Drain(ctx, &metapb.DrainRequest{Disk: d.GetId()})
			return err
		})
		if err != nil {
			return err
		}
		if _, err := a.awaitDrain(ctx, cmd, []*metapb.Disk{d}); err != nil {
			return err
		}
	}
	return a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
		_, err := c.RemoveDisk(ctx, &metapb.RemoveDiskRequest{Disk: d.GetId()})
		return err
	})
}
