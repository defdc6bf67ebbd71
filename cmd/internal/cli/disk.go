package cli

import (
	"cmp"
	"context"
	"slices"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) diskCommand() *cobra.Command {
	return group("disk", "List and drain the disks of the cluster", a.diskDrainCommand(), &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List disks by node and path", Args: cobra.NoArgs,
		Long: "List disks by node and path.\n\n" + drainColumnsHelp,
		RunE: a.action(func(ctx context.Context, _ []string) error {
			return a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
				r, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
				if err != nil {
					return err
				}
				views := viewAll(viewDisk, r.GetDisks())
				slices.SortFunc(views, func(a, b diskView) int { return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Path, b.Path)) })
				return a.print(views, func(t *table) {
					t.row("NODE", "PATH", "STATE", "CAPACITY", "AVAILABLE", "MODE", "ID", "LEAVING", "LEFT", "PROBLEM")
					for _, d := range views {
						leaving, left := drainColumns(d.Drained, d.Lost, d.Left)
						t.row(d.Node, d.Path, d.State, block.FormatSize(d.Capacity), block.FormatSize(d.Available), d.IOMode, d.ID, leaving, left, d.Problem)
					}
				})
			})
		}),
	})
}
