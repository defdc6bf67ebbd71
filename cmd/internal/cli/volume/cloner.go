package volume

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// withCloner runs f, which creates snapshots or clones, within --timeout. It then checks those that an
// earlier call has created. That may read much data, so it has no default time limit.
func withCloner[T any](ctx context.Context, a *app.App, cmd *cobra.Command, f func(context.Context, *client.Client, *transfer.Cloner) (T, error)) (T, error) {
	var cloner transfer.Cloner
	made, err := a.Ask(ctx, func(ctx context.Context, c *client.Client) (T, error) { return f(ctx, c, &cloner) })
	if err != nil || !cloner.Repeated() {
		return made, err
	}
	return made, a.WithClientFor(ctx, a.WaitLimit(cmd), func(ctx context.Context, c *client.Client) error { return cloner.Check(ctx, a.Transfers(c)) })
}
