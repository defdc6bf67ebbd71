package backup

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// StandbyCommand returns `gabion standby`.
func StandbyCommand(a *app.App) *cobra.Command {
	return app.Group("standby", "Keep volumes that follow the backups of another cluster, and promote them",
		createStandbyCommand(a), listStandbysCommand(a), a.WithVolumeArg(promoteCommand(a)))
}

func createStandbyCommand(a *app.App) *cobra.Command {
	var follow transfer.Follow
	cmd := &cobra.Command{
		Use: "create NAME --source VOLUME --target TARGET", Short: "Create a volume that follows the backups of another",
		Long: `Create a standby: a volume to which the servers apply each new backup of the source.
It cannot be used until it is promoted. The source needs a finished backup, which
gives the standby its size, block size and encryption.`,
		Example: "  gabion standby create db --source db --target offsite\n  gabion standby create orders --source shop/orders --target offsite",
		Args:    namedArgs("name of the standby"),
	}
	f, flags := cmd.Flags(), new(newVolumeFlags)
	f.StringVar(&follow.Source, "source", "", "the `VOLUME` to follow: its name, id or NAMESPACE/CLAIM, as in its backups")
	f.StringVar(&follow.Target, "target", "", "the `NAME` of the target in the servers' --backup-targets file")
	f.DurationVar(&follow.Interval, "interval", 30*time.Second, "time between two searches for a new backup, from 1s to 24h")
	f.StringSliceVar(&flags.racks, "rack", nil, "`RACK[,...]` where the volume will be used, as for volume create (default any)")
	flags.policy = app.AddPolicyFlags(f)
	cmd.RunE = longAction(a, "creating the standby", func(ctx context.Context, args []string, m *meter) error {
		follow.Target = strings.TrimPrefix(follow.Target, clusterScheme)
		if err := checkFollow(follow); err != nil {
			return err
		}
		in, err := flags.requestOver(args[0], nil)
		if err != nil {
			return err
		}
		return withCluster(ctx, a, m, "", func(ctx context.Context, c transfer.Cluster, _ *metapb.Volume) error {
			backups, err := remote.Target{API: c.API, Name: follow.Target}.Find(ctx, follow.Source)
			if err != nil {
				return err
			}
			v, err := c.CreateStandby(ctx, follow, backups, in)
			if err != nil {
				return err
			}
			return a.PrintVolume(v, fmt.Sprintf("%s follows %s; `gabion standby list` shows its lag", app.Label(v), v.GetLoad().Content()))
		})
	})
	return cmd
}

func checkFollow(f transfer.Follow) error {
	switch {
	case f.Source == "":
		return process.Usagef("missing --source: give the name, id or NAMESPACE/CLAIM of the volume to follow")
	case metapb.ValidateBackupTarget(f.Target) != nil:
		return process.Usagef("--target takes the name of a target in the servers' --backup-targets file, because the servers read the backups")
	case f.Interval < time.Second || f.Interval > 24*time.Hour:
		return process.Usagef("--interval must be from 1s to 24h")
	}
	return nil
}

func listStandbysCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List standbys with their applied backup, lag and last error", Args: namedArgs(),
		Long: `List the standbys that have not been promoted. BACKUP is the one that a promotion
would use, and LAG is the age of its data.`,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			volumes, err := app.ListVolumes(ctx, c)
			if err != nil {
				return err
			}
			volumes = slices.DeleteFunc(volumes, func(v view.ListedVolume) bool { return v.Standby == nil || v.Load.State == view.LoadFinished })
			return a.Print(volumes, func(t *app.Table) {
				t.Row("NAME", "SOURCE", "TARGET", "STATE", "BACKUP", "LAG", "CLAIM", "ERROR")
				for _, v := range volumes {
					s := v.Standby
					t.Row(text.Quote(v.Name), text.Quote(s.SourceName), s.Target, s.State, cmp.Or(s.Backup, "-"), s.Lag(), app.ClaimCell(v.Claim.String()), cmp.Or(app.Printable(s.Failure), "-"))
				}
			})
		}),
	}
}

func promoteCommand(a *app.App) *cobra.Command {
	var allowStale bool
	cmd := &cobra.Command{
		Use: "promote NAME", Short: "Stop following, and make a standby usable",
		Long: `Make a standby an ordinary volume, with the content of the last backup that it has
applied completely. If the target has a newer backup, the command waits for that,
or refuses. It also refuses if the target cannot show that there is none. With
--allow-stale it works without the target. A promotion cannot be undone, and does
not stop the source: make sure that nothing uses the source any more.
Repeating the command resumes it, and changes nothing once it has finished.`,
		RunE: longAction(a, "promoting", func(ctx context.Context, args []string, m *meter) error {
			return withCluster(ctx, a, m, args[0], func(ctx context.Context, c transfer.Cluster, found *metapb.Volume) error {
				if !allowStale {
					if err := c.CatchUp(ctx, found); err != nil {
						return err
					}
				}
				v, err := c.Promote(ctx, found.GetId())
				if err != nil {
					return err
				}
				if !found.Loading() {
					return a.PrintVolume(v, app.Label(v)+" was already promoted, and is left as it is")
				}
				s := view.VolumeOf(v).Standby
				return a.PrintVolume(v, fmt.Sprintf("%s is ready, with backup %s as of %s", app.Label(v), s.Backup, app.LocalTime(s.TakenAt)))
			})
		}),
	}
	cmd.Flags().BoolVar(&allowStale, "allow-stale", false, "promote at once, even if the target may have newer data")
	return cmd
}
