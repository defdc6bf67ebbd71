package daemons

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/scaler"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/process"
)

// countServersCommand is for the chart's start script, which must hear from every storage node
// before it bootstraps a cluster.
func countServersCommand(a *app.App) *cobra.Command {
	return statefulSetCommand(a, &cobra.Command{
		Use:   "count-servers NAMESPACE/STATEFULSET",
		Short: "Print the number of server pods that the storage nodes need",
		Args:  cobra.ExactArgs(1),
	}, func(ctx context.Context, api *kube.Client, target scaler.Target, _ []string) error {
		count, err := scaler.Count(ctx, api, target)
		if err != nil {
			return fmt.Errorf("cannot count the storage nodes: %w", err)
		}
		_, err = fmt.Fprintln(a.Out, count)
		return err
	})
}

// awaitTurnCommand is the preStop hook of the chart's servers.
func awaitTurnCommand(a *app.App) *cobra.Command {
	return statefulSetCommand(a, &cobra.Command{
		Use:   "await-turn NAMESPACE/STATEFULSET POD",
		Short: "Wait until the server of a deleted pod may stop",
		Args:  cobra.ExactArgs(2),
	}, func(ctx context.Context, api *kube.Client, target scaler.Target, rest []string) error {
		ctx, cancel := apiclient.WithLimit(ctx, a.Timeout)
		defer cancel()
		return scaler.AwaitTurn(ctx, api, target, rest[0])
	})
}

type statefulSetAction func(ctx context.Context, api *kube.Client, target scaler.Target, rest []string) error

// statefulSetCommand completes a hidden command whose first argument is the servers' StatefulSet.
func statefulSetCommand(a *app.App, cmd *cobra.Command, run statefulSetAction) *cobra.Command {
	kubeconfig := cmd.Flags().String("kubeconfig", "", "kubeconfig `FILE` for the Kubernetes API (default the pod's ServiceAccount)")
	cmd.Hidden = true
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		var target scaler.Target
		if err := target.Set(args[0]); err != nil {
			return process.Usagef("%.60q %v", args[0], err)
		}
		api, err := kube.Connect(*kubeconfig)
		if err != nil {
			return err
		}
		defer api.Close()
		return run(ctx, api, target, args[1:])
	})
	return cmd
}
