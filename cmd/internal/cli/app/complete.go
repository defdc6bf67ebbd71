package app

import (
	"context"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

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
	_ = a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
		all, err := list(ctx, c)
		if err == nil { // in a partial list, an ambiguous prefix may look unique
			names = all
		}
		return err
	})
	// The shell reads one completion per line.
	names = slices.DeleteFunc(names, func(name string) bool { return strings.ContainsFunc(name, unicode.IsControl) })
	return names, cobra.ShellCompDirectiveNoFileComp
}

// CompleteSource offers volumes and snapshots.
func (a *App) CompleteSource(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
	volumes, _ := a.CompleteVolume(cmd, nil, "")
	snapshots, directive := a.CompleteVolumes(cmd, nil, &metapb.ListVolumesRequest{Snapshots: true})
	return append(volumes, snapshots...), directive
}

// CompleteEventTypes offers the types in the cluster's history, as the last item of a list.
func (a *App) CompleteEventTypes(cmd *cobra.Command, _ []string, typed string) ([]string, cobra.ShellCompDirective) {
	earlier := typed[:strings.LastIndex(typed, ",")+1]
	return a.completions(cmd, func(ctx context.Context, c *client.Client) ([]string, error) {
		r, err := c.ListEvents(ctx, &metapb.ListEventsRequest{})
		types := view.All(func(g *metapb.EventGroup) string { return earlier + g.GetFirst().GetType() }, r.GetGroups())
		slices.Sort(types)
		return slices.Compact(types), err
	})
}

// flagCompletion chooses what to offer by the name that the help gives a flag's argument.
func (a *App) flagCompletion(f *pflag.Flag) cobra.CompletionFunc {
	switch argument, _ := pflag.UnquoteUsage(f); {
	case strings.Contains(f.Value.Type(), "|"):
		return cobra.FixedCompletions(strings.Split(f.Value.Type(), "|"), cobra.ShellCompDirectiveNoFileComp)
	case f.Name == "volume":
		return func(cmd *cobra.Command, _ []string, typed string) ([]string, cobra.ShellCompDirective) {
			return a.CompleteVolume(cmd, nil, typed)
		}
	case argument == "NODE":
		return a.CompleteNode
	case argument == "DISK":
		return a.CompleteDisk
	case NamesPath(argument), argument == "string":
		return cobra.FixedCompletions(nil, cobra.ShellCompDirectiveDefault)
	}
	return cobra.NoFileCompletions
}

// NamesPath reports whether the help's name for an argument stands for a file or a directory.
func NamesPath(argument string) bool {
	return strings.Contains(argument, "FILE") || strings.Contains(argument, "DIR") || strings.Contains(argument, "PATH")
}

// CompleteGroup completes the name of a group snapshot.
func (a *App) CompleteGroup(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
	return a.completions(cmd, func(ctx context.Context, c *client.Client) ([]string, error) {
		snapshots, err := apiclient.ListVolumes(ctx, c, &metapb.ListVolumesRequest{Snapshots: true})
		name := func(members []*metapb.Volume) string { return members[0].GetSource().GetGroup().GetName() }
		return view.All(name, apiclient.Groups(snapshots)), err
	})
}
