package daemons

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/scaler"
	"github.com/gabion-storage/gabion/internal/process"
)

// countServersCommand is for the chart's start script, which must hear from every storage node
// before it bootstraps a cluster.
func countServersCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:    "count-servers NAMESPACE/STATEFULSET",
		Short:  "Print the number of server pods that the storage nodes need",
		Args:   cobra.ExactArgs(1),
		Hidden: true,
	}
	kubeconfig := cmd.Flags().String("kubeconfig", "", "kubeconfig `FILE` for the Kubernetes API (default the pod's ServiceAccount)")
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		var target scaler.Target
		if err := target.Set(args[0]); err != nil {
			return process.Usagef("%.60q %v", args[0], err)
		}
		api, err := kube.Connect(*kubeconfig)
		if err != nil {
			return err
		}
		defer func() { _ = api.Close() }()
		count, err := scaler.Count(ctx, api, target)
		if err != nil {
			return fmt.Errorf("cannot count the storage nodes: %w", err)
		}
		_, err = fmt.Fprintln(a.Out, count)
		return err
	})
	return cmd
}
