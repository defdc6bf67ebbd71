package volume

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func purgeCommand(a *app.App) *cobra.Command {
	var namespace string
	cmd := &cobra.Command{
		Use: "purge {NAME | --namespace NAMESPACE}", Short: "Remove a deleted volume's data before its retention period ends",
		Long: "Remove a deleted volume's data and its scheduled snapshots now. NAME is its former\nname, its id, or NAMESPACE/CLAIM. This cannot be undone.",
		Args: func(cmd *cobra.Command, args []string) error {
			if namespace == "" {
				return app.OneVolume(cmd, args)
			}
			if len(args) > 0 {
				return errors.New("--namespace selects the volumes: omit NAME")
			}
			return nil
		},
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, args []string) error {
			if namespace != "" {
				return purgeNamespace(ctx, a, c, namespace)
			}
			list, err := apiclient.DeletedAs(ctx, c, args[0])
			if err != nil {
				return err
			}
			v, err := onlyOne(list, args[0])
			if err != nil {
				return err
			}
			if err := purge(ctx, c, v); err != nil {
				return err
			}
			return a.PrintVolume(v, app.Label(v)+" is purged")
		}),
	}
	cmd.Flags().Var(app.NameFlag(&namespace), "namespace", "purge all deleted volumes whose claim was in this Kubernetes `NAMESPACE`")
	return cmd
}

// purge removes a deleted volume, and gives v its former name for the output.
func purge(ctx context.Context, c *client.Client, v *metapb.Volume) error {
	_, err := c.PurgeVolume(ctx, &metapb.PurgeVolumeRequest{VolumeId: v.GetId(), DeletedAt: v.GetDeletion().GetDeletedAt(), WithSnapshots: true})
	v.Name = v.GetDeletion().GetName()
	return err
}

func purgeNamespace(ctx context.Context, a *app.App, c *client.Client, namespace string) error {
	list, err := apiclient.ListDeleted(ctx, c, func(v *metapb.Volume) bool { return v.Namespace() == namespace })
	if err != nil {
		return err
	}
	if len(list) == 0 {
		return noneDeleted("namespace " + text.Quote(namespace))
	}
	for i, v := range list {
		if err := purge(ctx, c, v); err != nil {
			return fmt.Errorf("volume %s, after %d of %d: %w", text.Quote(v.Name), i, len(list), err)
		}
	}
	return a.PrintVolumes(list, "is purged")
}
