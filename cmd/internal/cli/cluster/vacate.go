package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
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

const defaultMaintenance = 4 * time.Hour

type maintenanceView struct {
	Node  string    `json:"node,omitempty"` // absent: the whole cluster
	Until time.Time `json:"until,omitzero"` // absent: it has ended
}

// MaintenanceCommand returns `gabion maintenance`.
func MaintenanceCommand(a *app.App) *cobra.Command {
	return app.Group("maintenance", "Keep data in place during planned work",
		a.WithNodeArg(maintenanceStartCommand(a)), a.WithNodeArg(maintenanceEndCommand(a)))
}

func maintenanceStartCommand(a *app.App) *cobra.Command {
	period, wait := defaultMaintenance, false
	cmd := &cobra.Command{
		Use: "start [NODE]", Short: "Announce that a node, or every node, will return with its disks", Args: optionalNode,
		Long: `Announce that a node or, without NODE, every node will return with its disks.
Gabion postpones their rebuilds, and "kubectl drain" moves no data off them.
While a server is down, its volumes are degraded, or unavailable if they have one
replica. Drains and rebuilds that have begun continue.

With --wait, the command returns when the node's server can stop. It has no time
limit unless --timeout is given. The maintenance ends by itself after --for.
Repeat the command to change that time.`,
		Example: "  gabion maintenance start n3 --for 2h --wait",
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		if wait && len(args) == 0 {
			return process.Usagef("--wait needs the node whose server will stop")
		}
		shown, subject, _, err := setMaintenance(ctx, a, args, period)
		line := subject + " is in maintenance for " + units.FormatDuration(period) + ": rebuilds are postponed"
		if err == nil && wait {
			err, line = awaitRestart(ctx, a, cmd, shown.Node), line+", and its server can stop"
		}
		if err != nil {
			return err
		}
		return a.PrintLine(shown, line)
	})
	cmd.Flags().Var(app.LifetimeFlag(&period), "for", "how long the maintenance lasts, at most 7d")
	cmd.Flags().BoolVar(&wait, "wait", false, "wait until the node's server can stop")
	return cmd
}

// awaitRestart announces a stop from which the server returns, and waits for its permit.
func awaitRestart(ctx context.Context, a *app.App, cmd *cobra.Command, node string) error {
	stop := &metapb.Departure{Stage: metapb.Departure_STOPPING, Returns: true}
	if _, err := a.Call(ctx, metapb.MetadataClient.SetDeparture, &metapb.SetDepartureRequest{Node: node, Departure: stop}); err != nil {
		return fmt.Errorf("the maintenance has started, but --wait is not possible: %w", err)
	}
	return awaitStop(ctx, a, cmd, &metapb.PermitStopRequest{Node: node, Returns: true})
}

func maintenanceEndCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "end [NODE]", Aliases: []string{"stop"}, Short: "End the maintenance of one node, or that of the whole cluster", Args: optionalNode,
		Long: `End the maintenance of a node or, without NODE, that of the whole cluster. A disk
that has been unavailable for --rebuild-after is then rebuilt, unless the other
kind of maintenance still covers it.`,
		RunE: a.Action(func(ctx context.Context, args []string) error {
			shown, subject, absent, err := setMaintenance(ctx, a, args, 0)
			if err != nil {
				return err
			}
			return a.PrintLine(shown, app.Choose(absent, subject+" has no maintenance of its own to end", "the maintenance of "+subject+" has ended"))
		}),
	}
}

// optionalNode refuses an empty name, so that an unset shell variable cannot select all nodes.
func optionalNode(_ *cobra.Command, args []string) error {
	if len(args) > 1 || slices.Contains(args, "") {
		return errors.New("name one node, or none for the whole cluster")
	}
	return nil
}

// setMaintenance starts a maintenance, or ends it if the period is 0. absent: there was none to end.
func setMaintenance(ctx context.Context, a *app.App, args []string, period time.Duration) (shown maintenanceView, subject string, absent bool, err error) {
	subject = "the cluster"
	if len(args) > 0 {
		shown.Node, subject = args[0], "node "+args[0]
	}
	r, err := a.Call(ctx, metapb.MetadataClient.SetMaintenance, &metapb.SetMaintenanceRequest{Node: shown.Node, Duration: int64(period)})
	shown.Until = view.Time(r.GetUntil())
	return shown, subject, r.GetAbsent(), err
}
