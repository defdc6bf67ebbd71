package cli

import (
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const drainHelp = `It returns at once, and what is there moves while volumes are in use: "gabion
status" says how far it is, what is in its way, and when all is gone. Nothing new is
put there meanwhile. --undo leaves what is still there where it is.`

func (a *app) nodeDrainCommand() *cobra.Command {
	return a.drainCommand("node", &cobra.Command{
		Use: "drain NAME", Short: "Move everything on a node's disks to those of others",
		Long: "Move everything on the disks of a node to those of others, also if its server will\nnot come back.\n\n" + drainHelp,
		Args: nodeArgument,
	})
}

func (a *app) diskDrainCommand() *cobra.Command {
	return a.drainCommand("disk", &cobra.Command{
		Use: "drain DISK", Short: "Move everything on a disk to others",
		Long: "Move everything on a disk to others, also if it failed. \"gabion disk list\" has the\nids of disks.\n\n" + drainHelp,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) != 1 {
				return fmt.Errorf("name one disk by its id: %s DISK", cmd.CommandPath())
			}
			return nil
		},
	})
}

// drainCommand is the drain of a kind of thing.
func (a *app) drainCommand(kind string, cmd *cobra.Command) *cobra.Command {
	var undo bool
	cmd.RunE = a.action(func(ctx context.Context, args []string) error {
		in := &metapb.DrainRequest{Undo: undo}
		if kind == "disk" {
			in.Disk = args[0]
		} else {
			in.Node = args[0]
		}
		return a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
			r, err := c.Drain(ctx, in)
			if err != nil {
				return err
			}
			views := viewAll(viewDisk, r.GetDisks())
			return a.print(views, func(t *table) { t.line(kind + " " + args[0] + " " + drainSummary(undo, views)) })
		})
	})
	cmd.Flags().BoolVar(&undo, "undo", false, "drain it no more")
	return cmd
}

// drainSummary is what became of a drain, and what to do next.
func drainSummary(undo bool, disks []diskView) string {
	var left int64
	for _, d := range disks {
		left += d.Left
	}
	switch {
	case undo:
		return "is drained no more"
	case left == 0:
		return "is drained: no volume has anything there, so it can be removed"
	}
	return fmt.Sprintf("is drained; parts of volumes still to be moved to other disks: %d. See `gabion status` for how far that is", left)
}

// drainColumns is why a disk leaves, and how many parts of volumes are left on it; empty if it stays.
func drainColumns(drained, lost bool, left int64) (leaving, parts string) {
	if !drained && !lost {
		return "", ""
	}
	return choose(drained, "drained", "lost"), strconv.FormatInt(left, 10)
}

// addDrainState adds what leaves of a node's disks.
func (n *nodeView) addDrainState(disks []*metapb.Disk) {
	for _, d := range disks {
		if d.GetNode() == n.Name {
			n.Drained, n.Lost, n.Left = n.Drained || d.GetDrained(), n.Lost || d.GetLost(), n.Left+d.GetRuns()
		}
	}
}
