package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const diskReplaceHelp = `Replace a working or failed disk with an empty one on the same running server.

Without PATH, the new disk takes the old one's place. The command moves away what
other disks can take, releases the old disk, tells you to swap it, and adds the new
one. It refuses if a volume would lose its last replica, or a second one. If the
failed disk is a directory, mount the new file system there first.

PATH is a new device or directory beside the old one. A working disk is then
drained completely before it is removed, so redundancy never drops.

The command waits without a time limit, unless --timeout is given. Repeat it to
resume after an interruption. It returns when the rebuild can start.
` + diskArgumentHelp

// swapCallTimeout covers the server's wait for a change, and the checks of a slow device.
const swapCallTimeout = time.Minute

// replacement is one run of `gabion disk replace`.
type replacement struct {
	*app.App
	cmd *cobra.Command
	in  metapb.SwapDiskRequest
	old *metapb.Disk
}

func diskReplaceCommand(a *app.App) *cobra.Command {
	var diskType string
	r := &replacement{App: a}
	r.cmd = &cobra.Command{
		Use: "replace DISK [PATH]", Short: "Replace a working or failed disk with an empty one", Long: diskReplaceHelp,
		Example: "  gabion disk replace n3:/dev/sdb\n  gabion disk replace n3:/dev/sdb /dev/sdc\n  gabion disk replace n1:/disks/1",
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 2 {
				r.in.Path = filepath.Clean(args[1])
				return pathArgument(args[1])
			}
			return diskArgument(cmd, args)
		},
		RunE: a.Action(func(ctx context.Context, args []string) error {
			if r.cmd.Flags().Changed("type") {
				r.in.Type = &diskType
			}
			return r.run(ctx, args[0])
		}),
	}
	r.cmd.Flags().Var(app.DiskTypeFlag(&diskType), "type", "type of the new disk (default the type assigned to the old one, otherwise auto)")
	addOverwriteFlag(r.cmd, &r.in.Overwrite)
	return r.cmd
}

func (r *replacement) run(ctx context.Context, given string) error {
	list, err := r.Call(ctx, metapb.MetadataClient.ListDisks, &metapb.ListDisksRequest{})
	if err != nil {
		return err
	}
	if r.old, err = diskToReplace(list.GetDisks(), given); err != nil {
		return err
	}
	r.in.Disk = r.old.GetId()
	if beside := r.in.Path != "" && !r.old.IsAt(r.in.Path); beside && r.old.GetState() != metapb.Disk_FAILED && !r.old.Stalled() {
		return r.addAndRetire(ctx)
	}
	return r.WithClientFor(ctx, r.WaitLimit(r.cmd), r.swap)
}

// diskToReplace prefers a removed disk to its working successor, so that a repeated command resumes
// instead of replacing the new disk.
func diskToReplace(disks []*metapb.Disk, given string) (*metapb.Disk, error) {
	d, err := app.MatchDisk(disks, given)
	if err != nil {
		return nil, err
	}
	node, path, _ := strings.Cut(given, ":")
	earlier := slices.IndexFunc(disks, func(o *metapb.Disk) bool {
		return o.GetRemoved() && o.LastNode() == node && o.IsAt(filepath.Clean(path))
	})
	switch {
	case earlier >= 0 && d.GetState() != metapb.Disk_FAILED:
		return disks[earlier], nil
	case d.LastNode() == "":
		return nil, fmt.Errorf("%w: no node has disk %s any more: %s",
			block.ErrPrecondition, metadata.DiskName(d), remedy.OrphanedDisk(d.GetId()))
	}
	return d, nil
}

// swap follows the leader's replacement of the disk.
func (r *replacement) swap(ctx context.Context, c *client.Client) error {
	display := progress.New(r.Err)
	err := display.Follow(ctx, "replacement", func(context.Context) (bool, error) {
		call, cancel := context.WithTimeout(ctx, swapCallTimeout)
		defer cancel()
		p, err := c.SwapDisk(call, &r.in)
		if err == nil {
			r.show(&display, p)
			r.in.Previous = p
		}
		return p.GetStage() == metapb.SwapProgress_DONE, err
	})
	if stop, ok := errors.AsType[progress.StopError](err); ok {
		return fmt.Errorf("%w: the replacement is not finished; repeat the command to resume", stop)
	} else if err != nil {
		return err
	}
	added, err := app.FindDisk(ctx, c, r.in.Previous.GetNewDisk())
	if err != nil {
		return err
	}
	return printDisk(r.App, added, "has replaced "+metadata.DiskName(r.old)+": `gabion rebalance` shows the rebuild")
}

func (r *replacement) show(display *progress.Display, p *metapb.SwapProgress) {
	if p.GetMoves() > 0 {
		line := "moving data to other disks" + app.Choose(p.GetBytes() == 0, "", ": "+block.FormatSize(p.GetBytes())+" left")
		display.Update(line, line)
	}
	if instruction := r.instruction(p.GetStage()); instruction != "" && p.GetStage() != r.in.Previous.GetStage() {
		display.Clear()
		fmt.Fprintln(r.Err, instruction)
	}
	display.Explain(p.GetWaiting())
}

// instruction tells the operator what to do in a stage.
func (r *replacement) instruction(stage metapb.SwapProgress_Stage) string {
	at, name := r.old.GetLocation(), "disk "+metadata.DiskName(r.old)
	drive := "the drive" + app.Choose(at.GetSerial() == "", "", " with the serial number "+at.GetSerial())
	switch {
	case stage == metapb.SwapProgress_CLOSING:
		return fmt.Sprintf("%s is out of service, but still open. If it hangs, swap %s anyway.", name, drive)
	case stage != metapb.SwapProgress_RELEASED:
		return ""
	case at.GetManaged():
		return fmt.Sprintf("%s is unmounted. Swap %s now.\nIf the new drive gets another name, repeat the command with that name as a second argument.", name, drive)
	}
	return fmt.Sprintf("%s is closed. Unmount it, swap %s, and mount an empty file system at the same path.", name, drive)
}

// addAndRetire adds the new disk beside a working one, and then drains and removes the old disk.
func (r *replacement) addAndRetire(ctx context.Context) error {
	old := r.old
	in := &metapb.AddDiskRequest{Node: old.GetNode(), Path: r.in.Path, Type: *cmp.Or(r.in.Type, &old.AssignedType), Overwrite: r.in.Overwrite}
	added, err := r.Call(ctx, metapb.MetadataClient.AddDisk, in)
	if err != nil {
		return err
	}
	if added.GetId() == old.GetId() { // the path is another name of the old disk
		return printDisk(r.App, added, "works again, and was kept")
	}
	if err := r.retire(ctx); err != nil {
		return fmt.Errorf("disk %s is added, but the replacement is not finished: %w", metadata.DiskName(added), err)
	}
	return printDisk(r.App, added, "has replaced "+metadata.DiskName(old)+", which "+afterRemoval(old))
}

// retire drains and removes the old disk.
func (r *replacement) retire(ctx context.Context) error {
	if _, err := r.Call(ctx, metapb.MetadataClient.Drain, &metapb.DrainRequest{Disk: r.old.GetId()}); err != nil {
		return err
	}
	if _, err := awaitDrain(ctx, r.App, r.cmd, []*metapb.Disk{r.old}); err != nil {
		return err
	}
	_, err := r.Call(ctx, metapb.MetadataClient.RemoveDisk, &metapb.RemoveDiskRequest{Disk: r.old.GetId()})
	return err
}
