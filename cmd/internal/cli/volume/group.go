package volume

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

func groupCommand(a *app.App) *cobra.Command {
	return app.Group("group", "Create, list, restore and delete snapshots of several volumes at one moment",
		groupCreateCommand(a), groupListCommand(a), groupRestoreCommand(a), groupDeleteCommand(a))
}

func groupCreateCommand(a *app.App) *cobra.Command {
	in := new(metapb.CutGroupRequest)
	cmd := &cobra.Command{
		Use: "create GROUP VOLUME...", Short: "Take snapshots of several volumes at one moment",
		Long: `Take snapshots of up to 64 volumes at one moment, even while they are in use. If the
group holds a write, it also holds every write that was acknowledged before that
one was sent, on any of the volumes. The snapshots are named GROUP-VOLUME.
Repeating the command waits for an unfinished group, and succeeds only if the
volumes still have the group's content.`,
		Example: "  gabion snapshot group create before-upgrade db db-log",
		ValidArgsFunction: func(cmd *cobra.Command, args []string, typed string) ([]string, cobra.ShellCompDirective) {
			if len(args) == 0 {
				return nil, cobra.ShellCompDirectiveNoFileComp
			}
			return a.CompleteVolume(cmd, nil, typed)
		},
		Args: app.CheckArgs(cobra.MinimumNArgs(2), "name the group snapshot and then its volumes", "GROUP VOLUME [VOLUME...]"),
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		members, err := withCloner(ctx, a, cmd, func(ctx context.Context, c *client.Client, cloner *transfer.Cloner) ([]*metapb.Volume, error) {
			if _, err := a.FindVolume(ctx, c, args[0]); err == nil { // the user has probably left out the name
				return nil, fmt.Errorf("%w: %s is a volume or a snapshot: give the group snapshot a name of its own, before its volumes", block.ErrExists, text.Quote(args[0]))
			}
			in.Name, in.SourceIds = args[0], nil
			for _, name := range args[1:] {
				found, err := a.FindVolume(ctx, c, name)
				if err != nil {
					return nil, err
				}
				in.SourceIds = append(in.SourceIds, found.GetVolume().GetId())
			}
			return cloner.SnapshotGroup(ctx, c, in)
		})
		if err != nil {
			return err
		}
		noticeUnflushed(a, members...)
		return printGroup(a, members, "is ready")
	})
	addNoFlushFlag(cmd, &in.SkipFlush)
	return cmd
}

func printGroup(a *app.App, members []*metapb.Volume, state string) error {
	g := view.GroupOf(members)
	return a.PrintLine(g, fmt.Sprintf("group snapshot %s of %s %s", text.Quote(g.Name), text.Count(len(members), "volume"), state))
}

func groupListCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List group snapshots by name", Args: cobra.NoArgs,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			snapshots, err := apiclient.ListVolumes(ctx, c, &metapb.ListVolumesRequest{Snapshots: true})
			if err != nil {
				return err
			}
			groups := view.All(view.GroupOf, apiclient.Groups(snapshots))
			return a.Print(groups, func(t *app.Table) {
				t.Row("NAME", "VOLUMES", "FLUSHED", "AGE", "ID")
				for _, g := range groups {
					sources := view.All(func(s view.Volume) string { return text.Quote(s.Source.VolumeName) }, g.Snapshots)
					t.Row(text.Quote(g.Name), strings.Join(sources, ","), app.Choose(g.Flushed, "yes", "no"), app.Choose(g.Pending, "pending", app.Age(g.TakenAt)), g.ID)
				}
			})
		}),
	}
}

func groupRestoreCommand(a *app.App) *cobra.Command {
	var prefix string
	cmd := &cobra.Command{
		Use: "restore GROUP", Short: "Create a volume from each snapshot of a group",
		Long: `Create a volume from each snapshot of a group. Each is named like the snapshot's
source, after --prefix. After an interruption, repeat the command.`,
		Example:           "  gabion snapshot group restore before-upgrade --prefix restored-",
		Args:              app.ExactArgs("name the group snapshot", "GROUP"),
		ValidArgsFunction: app.FirstArgument(a.CompleteGroup),
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		restored, err := withCloner(ctx, a, cmd, func(ctx context.Context, c *client.Client, cloner *transfer.Cloner) ([]*metapb.Volume, error) {
			return restoreGroup(ctx, c, cloner, args[0], prefix)
		})
		if err != nil {
			return err
		}
		return a.PrintVolumes(restored, "is ready")
	})
	cmd.Flags().StringVar(&prefix, "prefix", "", app.PrefixHelp)
	return cmd
}

func restoreGroup(ctx context.Context, c *client.Client, cloner *transfer.Cloner, group, prefix string) ([]*metapb.Volume, error) {
	members, err := apiclient.Group(ctx, c, group)
	if err != nil {
		return nil, err
	}
	if g := view.GroupOf(members); len(g.Omitted) > 0 {
		return nil, fmt.Errorf("%w: group snapshot %s is partial, because it lacks %s: choose another in `gabion snapshot group list`, or restore its snapshots one by one",
			block.ErrPrecondition, text.Quote(g.Name), strings.Join(view.All(text.Quote, g.Omitted), ", "))
	}
	earlier := map[string]bool{} // the volumes of earlier attempts, by id
	for _, m := range members {
		existing, err := app.CheckRestoredName(ctx, c, prefix+m.GetSource().GetVolumeName(), func(v *metapb.Volume) bool { return v.GetSource().GetVolumeId() == m.GetId() })
		if err != nil {
			return nil, err
		}
		earlier[existing.GetId()] = true
	}
	var restored []*metapb.Volume
	for _, m := range members {
		in := &metapb.CreateVolumeRequest{Name: prefix + m.GetSource().GetVolumeName()}
		v, err := cloner.Clone(ctx, c, &metapb.CutVolumeRequest{Source: &metapb.VolumeRef{Id: m.GetId()}, Volume: in})
		if errors.Is(err, block.ErrNoSpace) && takeBack(ctx, c, restored, earlier) {
			return nil, app.WithAdvice(err, "This command has restored no volume of the group")
		} else if err != nil {
			return nil, app.WithAdvice(err, app.RestoreAdvice)
		}
		restored = append(restored, v)
	}
	return restored, nil
}

// takeBack removes the clones that a refused restore has created, and reports whether all are gone.
// One that has changed stays, because it may have been attached and written.
func takeBack(ctx context.Context, c metapb.MetadataClient, restored []*metapb.Volume, earlier map[string]bool) bool {
	for _, v := range restored {
		if earlier[v.GetId()] {
			continue
		}
		ref := &metapb.VolumeRef{Id: v.GetId()}
		if now, err := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: ref}); err != nil || now.GetVolume().GetVersion() != v.GetVersion() {
			return false
		}
		if _, err := c.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: ref}); err != nil {
			return false
		}
	}
	return true
}

func groupDeleteCommand(a *app.App) *cobra.Command {
	var ifExists bool
	cmd := &cobra.Command{
		Use: "delete GROUP", Aliases: []string{"rm"}, Short: "Delete all snapshots of a group, by its name or id",
		Long:              "Delete all snapshots of a group, by its name or id. They must be detached first.\nThis cannot be undone.",
		Args:              app.ExactArgs("name the group snapshot", "GROUP"),
		ValidArgsFunction: app.FirstArgument(a.CompleteGroup),
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, args []string) error {
			members, err := apiclient.Group(ctx, c, args[0])
			if ifExists && errors.Is(err, block.ErrNotFound) {
				return a.Print(nil, func(*app.Table) {})
			}
			if err != nil {
				return err
			}
			if _, err := c.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: &metapb.VolumeRef{Id: members[0].GetId()}, WithGroup: true}); err != nil {
				return err
			}
			return printGroup(a, members, "is deleted")
		}),
	}
	cmd.Flags().BoolVar(&ifExists, "if-exists", false, "succeed if the group snapshot does not exist; -o json then prints null")
	return cmd
}
