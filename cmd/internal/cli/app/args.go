package app

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/view"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Group returns a command that only has subcommands. An unknown subcommand is a usage error.
func Group(use, short string, sub ...*cobra.Command) *cobra.Command {
	help := func(cmd *cobra.Command, _ []string) error { return cmd.Help() }
	c := &cobra.Command{Use: use, Short: short, Args: NoSuchCommand, RunE: help, SuggestionsMinimumDistance: 2}
	c.AddCommand(sub...)
	return c
}

// NoSuchCommand refuses any argument as an unknown subcommand.
func NoSuchCommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	meant := ""
	if s := cmd.SuggestionsFor(args[0]); len(s) > 0 {
		meant = fmt.Sprintf(": did you mean %s?", strings.Join(s, " or "))
	}
	return fmt.Errorf("unknown command \"%s %.40s\"%s", cmd.CommandPath(), args[0], meant)
}

// WithVolumeArg makes cmd take one existing volume, by name or id, with shell completion.
func (a *App) WithVolumeArg(cmd *cobra.Command) *cobra.Command {
	cmd.Args, cmd.ValidArgsFunction = OneVolume, a.CompleteVolume
	cmd.Flags().BoolVar(&a.byID, "id", false, "treat NAME as a volume id, never as a name (for scripts)")
	return cmd
}

// OneVolume requires exactly one argument, the volume.
func OneVolume(cmd *cobra.Command, args []string) error {
	switch len(args) {
	case 0:
		return fmt.Errorf("missing volume name: %s NAME", cmd.CommandPath())
	case 1:
		return nil
	}
	return fmt.Errorf("unexpected argument %.40q: give one volume at a time", args[1])
}

// ExactArgs requires one argument for each word of usage, such as "VOLUME SNAPSHOT".
func ExactArgs(advice, usage string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) != len(strings.Fields(usage)) {
			return fmt.Errorf("%s: %s %s", advice, cmd.CommandPath(), usage)
		}
		return nil
	}
}

// WithNodeArg makes the shell complete the first argument of cmd as a node.
func (a *App) WithNodeArg(cmd *cobra.Command) *cobra.Command {
	cmd.ValidArgsFunction = FirstArgument(a.CompleteNode)
	return cmd
}

// WithDiskArg makes the shell complete the first argument of cmd as a disk.
func (a *App) WithDiskArg(cmd *cobra.Command) *cobra.Command {
	cmd.ValidArgsFunction = FirstArgument(a.CompleteDisk)
	return cmd
}

// FirstArgument offers nothing once there is an argument.
func FirstArgument(complete cobra.CompletionFunc) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, typed string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 0 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return complete(cmd, args, typed)
	}
}

// CompleteNode offers the names of nodes.
func (a *App) CompleteNode(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completions(cmd, func(ctx context.Context, c *client.Client) ([]string, error) {
		r, err := c.ListNodes(ctx, &metapb.ListNodesRequest{})
		return view.All((*metapb.Node).GetName, r.GetNodes()), err
	})
}

// CompleteDisk offers disks as NODE:PATH.
func (a *App) CompleteDisk(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completions(cmd, func(ctx context.Context, c *client.Client) ([]string, error) {
		r, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
		return view.All(func(d *metapb.Disk) string { return Choose(d.GetNode() == "", d.GetId(), diskLocation(d)) }, r.GetDisks()), err
	})
}

// CompleteVolume offers the names of volumes as the first argument.
func (a *App) CompleteVolume(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.CompleteVolumes(cmd, args, &metapb.ListVolumesRequest{})
}

// CompleteVolumes is like CompleteVolume, for the volumes or snapshots that a request selects.
func (a *App) CompleteVolumes(cmd *cobra.Command, args []string, in *metapb.ListVolumesRequest) ([]string, cobra.ShellCompDirective) {
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	return a.completions(cmd, func(ctx context.Context, c *client.Client) ([]string, error) {
		volumes, err := apiclient.ListVolumes(ctx, c, in)
		return view.All((*metapb.Volume).GetName, volumes), err
	})
}

// completions returns the names that list reads from the cluster, or none if it fails.
func (a *App) completions(cmd *cobra.Command, list func(context.Context, *client.Client) ([]string, error)) ([]string, cobra.ShellCompDirective) {
	var names []string
	a.locateServer(cmd)
	a.Timeout = time.Second // the user is waiting at a prompt
	_ = a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) (err error) {
		names, err = list(ctx, c)
		return err
	})
	// The shell reads one completion per line.
	names = slices.DeleteFunc(names, func(name string) bool { return strings.ContainsFunc(name, unicode.IsControl) })
	return names, cobra.ShellCompDirectiveNoFileComp
}
