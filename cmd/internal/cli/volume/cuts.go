package volume

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// withCuts runs f, which creates snapshots or clones, within --timeout. It then checks those that an
// earlier call has created. That may read much data, so it has no default time limit.
func withCuts(ctx context.Context, a *app.App, cmd *cobra.Command, f func(context.Context, *client.Client, *transfer.Cuts) error) error {
	var cuts transfer.Cuts
	err := a.WithClient(ctx, func(ctx context.Context, c *client.Client) error { return f(ctx, c, &cuts) })
	if err != nil || !cuts.Repeated() {
		return err
	}
	return a.WithClientFor(ctx, a.WaitLimit(cmd), func(ctx context.Context, c *client.Client) error { return cuts.Check(ctx, a.Transfers(c)) })
}
