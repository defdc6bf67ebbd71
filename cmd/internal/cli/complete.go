package cli

import (
	"context"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// withNodeArg makes the shell complete the first argument of cmd as a node.
func (a *app) withNodeArg(cmd *cobra.Command) *cobra.Command {
	cmd.ValidArgsFunction = firstArgument(a.completeNode)
	return cmd
}

// withDiskArg makes the shell complete the first argument of cmd as a disk.
func (a *app) withDiskArg(cmd *cobra.Command) *cobra.Command {
	cmd.ValidArgsFunction = firstArgument(a.completeDisk)
	return cmd
}

// firstArgument offers nothing once there is an argument.
func firstArgument(complete cobra.CompletionFunc) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, typed string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 0 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return complete(cmd, args, typed)
	}
}

func (a *app) completeNode(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.offer(cmd, func(ctx context.Context, c *client.Client) ([]string, error) {
		r, err := c.ListNodes(ctx, &metapb.ListNodesRequest{})
		return viewAll((*metapb.Node).GetName, r.GetNodes()), err
	})
}

func (a *app) completeDisk(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.offer(cmd, func(ctx context.Context, c *client.Client) ([]string, error) {
		r, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
		return viewAll(func(d *metapb.Disk) string { return choose(d.GetNode() == "", d.GetId(), diskLocation(d)) }, r.GetDisks()), err
	})
}

// completeVolume offers the names of volumes as the first argument.
func (a *app) completeVolume(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.complete(cmd, args, &metapb.ListVolumesRequest{})
}

func (a *app) complete(cmd *cobra.Command, args []string, in *metapb.ListVolumesRequest) ([]string, cobra.ShellCompDirective) {
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	return a.offer(cmd, func(ctx context.Context, c *client.Client) ([]string, error) {
		volumes, err := apiclient.ListVolumes(ctx, c, in)
		return viewAll((*metapb.Volume).GetName, volumes), err
	})
}

// offer returns the names that list reads from the cluster, or none if it fails.
func (a *app) offer(cmd *cobra.Command, list func(context.Context, *client.Client) ([]string, error)) ([]string, cobra.ShellCompDirective) {
	var names []string
	a.locateServer(cmd)
	a.timeout = time.Second // the user is waiting at a prompt
	_ = a.withClient(cmd.Context(), func(ctx context.Context, c *client.Client) (err error) {
		names, err = list(ctx, c)
		return err
	})
	// The shell reads one completion per line.
	names = slices.DeleteFunc(names, func(name string) bool { return strings.ContainsFunc(name, unicode.IsControl) })
	return names, cobra.ShellCompDirectiveNoFileComp
}
