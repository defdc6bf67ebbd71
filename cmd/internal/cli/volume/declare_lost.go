package volume

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

func declareLostCommand(a *app.App) *cobra.Command {
	var replicas, reps []string
	var yes string
	cmd := &cobra.Command{
		Use:   "declare-lost NAME [--replica DISK]",
		Short: "Continue from a stale replica when all in-sync replicas are lost",
		Long: `Continue from a stale replica when all in-sync replicas of a volume are
permanently lost. All writes that the stale replica missed are discarded, even
if a disk that has them returns later. Clients are disconnected: a device fails
and must be attached again.

If a server with an in-sync replica may only be unreachable, power it off first.
Otherwise it keeps serving the clients that can reach it, and their writes are
lost too. A replica whose resync was interrupted holds a mixture of old and new
data.

Without --replica, the command only lists the replicas. It is refused while all
of the volume has a reachable in-sync replica. If no single disk holds the whole
volume, name several. DISK is NODE:PATH, a disk id, or a unique prefix of an id.

A replica whose disk was rolled back to an older state counts as stale.`,
		Example: `  gabion volume declare-lost db
  gabion volume declare-lost db --replica n3:/disks/1`,
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		if disks := slices.Concat(replicas, reps); len(disks) > 0 {
			return declareLost(ctx, a, args[0], disks, yes)
		}
		return a.WithVolume(ctx, args[0], func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
			replicas := view.DetailsOf(found).ReplicaList
			return a.Print(replicas, func(t *app.Table) { showReplicas(t, replicas, app.DiskNamer(ctx, c)) })
		})
	})
	cmd.Flags().StringSliceVar(&reps, "copy", nil, "same as --replica `DISK[,...]`")
	cmd.Flags().StringSliceVar(&replicas, "replica", nil, "`DISK[,...]` with the replicas to continue from")
	cmd.Flags().StringVar(&yes, "yes", "", "confirm with the volume's `NAME` instead of prompting (for scripts)")
	return cmd
}

// declareLost connects twice, so that the time spent at the prompt does not count against
// --timeout.
func declareLost(ctx context.Context, a *app.App, volume string, disks []string, yes string) error {
	var found *metapb.GetVolumeResponse
	var ids, names []string
	err := a.WithVolume(ctx, volume, func(ctx context.Context, c *client.Client, v *metapb.GetVolumeResponse) error {
		found = v
		diskName := app.DiskNamer(ctx, c)
		for _, text := range disks {
			id, err := app.ResolveDisk(ctx, c, text)
			if err != nil {
				return err
			}
			ids, names = append(ids, id), append(names, diskName(id))
		}
		return nil
	})
	if err != nil {
		return err
	}
	warning := fmt.Sprintf("all writes to %s that are not on %s will be lost permanently", app.Label(found.GetVolume()), strings.Join(names, ", "))
	if err := a.Confirm(app.VolumeConfirmation(found.GetVolume(), warning), yes); err != nil {
		return err
	}
	v, err := a.Call(ctx, metapb.MetadataClient.DeclareLost, &metapb.DeclareLostRequest{Volume: app.RefByID(found), Version: found.GetVolume().GetVersion(), Disks: ids})
	if err != nil {
		return err
	}
	return a.PrintVolume(v, app.Label(v)+" continues from the data on "+strings.Join(names, ", "))
}

// showReplicas lists the facts that an operator needs to choose a replica.
func showReplicas(t *app.Table, replicas []view.Replica, diskName func(string) string) {
	t.Row("DISK", "RACK", "REACHABLE", "STATE", "STALE FOR", "GENERATION")
	for _, m := range replicas {
		state, since := "in-sync", ""
		if !m.InSync() {
			state, since = "stale", cmp.Or(app.Age(m.LeftAt), "unknown")
		}
		if m.RolledBack {
			state, since = "rolled-back", "unknown"
		}
		t.Row(diskName(m.DiskID), m.Rack, app.Choose(m.Unreachable, "no", "yes"), state, since, fmt.Sprint(m.Generation))
	}
}
