package cli

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const drainHelp = `The data moves in the background while volumes stay in use. Without --wait the
command returns immediately: do not remove the hardware until "gabion status"
reports that the drain is complete. Interrupting --wait does not stop the drain.
--undo cancels it.`

func (a *app) nodeDrainCommand() *cobra.Command {
	return a.drainCommand("node", &cobra.Command{
		Use: "drain NAME", Short: "Move all data from a node to other nodes",
		Long: "Move all data from a node's disks to other nodes. This also works if the node is\npermanently down. If the quorum needs the node's vote, another server takes it.\n\n" + drainHelp,
		Args: nodeArgument,
	})
}

func (a *app) diskDrainCommand() *cobra.Command {
	return a.drainCommand("disk", &cobra.Command{
		Use: "drain DISK", Short: "Move all data from a disk to other disks",
		Long: "Move all data from a disk to other disks. This also works if the disk has failed.\n" +
			diskArgumentHelp + "\n\n" + drainHelp,
		Args: diskArgument,
	})
}

// drainCommand completes the drain command for a kind, "node" or "disk".
func (a *app) drainCommand(kind string, cmd *cobra.Command) *cobra.Command {
	var undo, wait bool
	cmd.RunE = a.action(func(ctx context.Context, args []string) error {
		if undo && wait {
			return process.Usagef("--undo takes effect at once: omit --wait")
		}
		var disks []*metapb.Disk
		in, name := &metapb.DrainRequest{Undo: undo}, args[0]
		err := a.withClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
			if kind == "disk" {
				if in.Disk, err = resolveDisk(ctx, c, name); err != nil {
					return err
				}
				name = diskNamer(ctx, c)(in.Disk)
			} else {
				in.Node = name
			}
			r, err := c.Drain(ctx, in)
			disks = r.GetDisks()
			return err
		})
		if err == nil && wait {
			disks, err = a.awaitDrain(ctx, cmd, disks)
		}
		if err != nil {
			return err
		}
		views := viewAll(viewDisk, disks)
		var vote string
		if kind == "node" && !undo && !slices.ContainsFunc(views, func(d diskView) bool { return d.Left > 0 }) {
			if vote, err = a.voteSummary(ctx, cmd, name, wait); err != nil {
				return err
			}
		}
		return a.printLine(views, kind+" "+name+" "+cmp.Or(vote, drainSummary(undo, views)))
	})
	cmd.Flags().BoolVar(&undo, "undo", false, "cancel the drain")
	cmd.Flags().BoolVar(&wait, "wait", false, "show progress until the drain is complete; has no time limit unless --timeout is given")
	return cmd
}

// drainSummary describes the state of a drain. It says "drained" only when no data is left.
func drainSummary(undo bool, disks []diskView) string {
	var left int64
	for _, d := range disks {
		left += d.Left
	}
	switch {
	case undo:
		return "is no longer draining"
	case left == 0:
		return "is drained: it holds no volume data and can be removed"
	}
	return fmt.Sprintf("is draining: %s left to move. Do not remove it yet: `gabion status` shows the progress", count(left, "extent group"))
}

const drainColumnsHelp = `LEAVING is "draining" while a drain moves data away, "drained" when it is complete,
and "lost" if a disk was unavailable for longer than --rebuild-after. LEFT is the
number of extent groups still to move. A node that keeps other disks shows "partly".`

// drainColumns returns the LEAVING and LEFT columns; see drainColumnsHelp.
func drainColumns(drained, lost bool, left int64) (state, groups string) {
	switch {
	case drained:
		return choose(left > 0, "draining", "drained"), strconv.FormatInt(left, 10)
	case lost:
		return "lost", strconv.FormatInt(left, 10)
	}
	return "", ""
}

const partlyLeaving = "partly"

// drainColumns returns a node's LEAVING and LEFT columns. A node that keeps some disks is "partly"
// leaving, and never "drained".
func (n *nodeView) drainColumns(disks []*metapb.Disk) (state, groups string) {
	state, groups = drainColumns(n.Drained, n.Lost, n.Left)
	if state != "" && slices.ContainsFunc(disks, func(d *metapb.Disk) bool {
		return d.GetNode() == n.Name && !d.GetDrained() && !d.GetLost()
	}) {
		state = partlyLeaving
	}
	return state, groups
}

// addDrainState sums up the drain state of the node's disks.
func (n *nodeView) addDrainState(disks []*metapb.Disk) {
	for _, d := range disks {
		if d.GetNode() == n.Name {
			n.Drained, n.Lost, n.Left = n.Drained || d.GetDrained(), n.Lost || d.GetLost(), n.Left+d.GetRuns()
		}
	}
}
