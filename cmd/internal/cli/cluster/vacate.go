package cluster

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func vacateCommand(a *app.App) *cobra.Command {
	var check, undo bool
	cmd := &cobra.Command{
		Use: "vacate NAME", Short: "Wait until the cluster can spare a node", Args: nodeArgument,
		Long: `Move the volumes with one replica off a node, and wait until no volume would lose
its last or a second replica with it, and the quorum does not need it. You can
then stop its server and erase the machine. Unlike a drain, this needs no spare
node. For a reboot, "gabion maintenance start --wait" moves nothing.

The command has no time limit unless --timeout is given. The node stays vacated,
and counts as stopped when you vacate another, until its server restarts. On
Kubernetes, use "kubectl drain".`,
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		name := args[0]
		if check && undo {
			return process.Usagef("give either --check or --undo")
		}
		stage := metapb.Departure_STOPPING
		if undo {
			stage = metapb.Departure_STAGE_UNSPECIFIED
		}
		var n *metapb.Node
		err := a.WithClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
			if check {
				err = checkStop(ctx, c, name)
			} else {
				_, err = c.SetDeparture(ctx, &metapb.SetDepartureRequest{Node: name, Departure: &metapb.Departure{Stage: stage}})
			}
			if err == nil {
				n, err = app.FindNode(ctx, c, name)
			}
			return err
		})
		if err == nil && !check && !undo {
			err = awaitStop(ctx, a, cmd, &metapb.PermitStopRequest{Node: name})
		}
		if err != nil {
			return err
		}
		return a.PrintLine(viewNode(n), "node "+name+app.Choose(undo, " is no longer vacated", " can stop"))
	})
	cmd.Flags().BoolVar(&check, "check", false, "change nothing, and fail unless the node can stop now")
	cmd.Flags().BoolVar(&undo, "undo", false, "cancel the stop, and let the node hold volumes with one replica again")
	return cmd
}

func checkStop(ctx context.Context, c *client.Client, node string) error {
	r, err := c.CheckStop(ctx, &metapb.CheckStopRequest{Node: node})
	if obstacle := r.GetObstacle(); obstacle != "" {
		return fmt.Errorf("%w: node %q cannot stop yet: %s", block.ErrInUse, node, obstacle)
	}
	return err
}

// awaitStop prints each obstacle on standard error, until the announced stop is permitted.
func awaitStop(ctx context.Context, a *app.App, cmd *cobra.Command, stop *metapb.PermitStopRequest) error {
	display := progress.New(a.Err)
	return a.WithClientFor(ctx, a.WaitLimit(cmd), func(ctx context.Context, c *client.Client) error {
		return display.Follow(ctx, "preparation", func(ctx context.Context) (bool, error) {
			r, err := c.PermitStop(ctx, stop)
			if err == nil {
				display.Explain(r.GetObstacle())
			}
			return r.GetObstacle() == "", err
		})
	})
}
