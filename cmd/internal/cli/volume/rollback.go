package volume

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

func snapshotRevertCommand(a *app.App) *cobra.Command {
	var yes string
	cmd := &cobra.Command{
		Use: "revert VOLUME SNAPSHOT", Short: "Give a detached volume the content of one of its snapshots",
		Long: `Give a detached volume the content of one of its snapshots. All writes since the
snapshot are discarded; take another snapshot first to keep them. The volume keeps
its name, id, policy and size, and all of its snapshots remain.

The disks first read the blocks that the revert will restore. If the snapshot cannot
be opened or has lost blocks, the volume stays as it is. After that check, the revert
continues if the command is interrupted. While it runs, repeating the command waits
for it.`,
		Example:           "  gabion detach db\n  gabion snapshot revert db before-upgrade",
		ValidArgsFunction: a.CompleteVolume,
		Args:              app.ExactArgs("name the volume and the snapshot", "VOLUME SNAPSHOT"),
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		found, err := findVolumes(ctx, a, args)
		if err != nil {
			return err
		}
		volume, snapshot := found[0], found[1]
		in := &metapb.RevertVolumeRequest{VolumeId: volume.GetId(), SnapshotId: snapshot.GetId(), Version: volume.GetVersion()}
		if r := volume.GetRevert(); r.GetPending() && r.GetSnapshotId() == snapshot.GetId() {
			in.Version = r.GetFromVersion()
		} else if err := confirmRevert(a, volume, snapshot, yes); err != nil {
			return err
		}
		return a.WithClientFor(ctx, a.WaitLimit(cmd), func(ctx context.Context, c *client.Client) error {
			v, err := revertWithRetries(ctx, a, c, in, volume)
			if err != nil {
				return err
			}
			return a.PrintVolume(v, app.Label(v)+" was reverted to snapshot "+text.Quote(snapshot.GetName()))
		})
	})
	cmd.Flags().StringVar(&yes, "yes", "", "confirm with the volume's `NAME` instead of prompting (for scripts)")
	return cmd
}

// confirmRevert requires the volume's name, from --yes or from a prompt.
func confirmRevert(a *app.App, volume, snapshot *metapb.Volume, yes string) error {
	if !snapshot.GetSnapshot() || snapshot.GetSource().GetVolumeId() != volume.GetId() {
		return fmt.Errorf("%w: %s is not a snapshot of %s: name the volume first, and then one of its snapshots",
			block.ErrInvalid, text.Quote(snapshot.GetName()), text.Quote(volume.GetName()))
	}
	warning := fmt.Sprintf("all writes to %s since snapshot %s of %s will be lost permanently",
		app.Label(volume), text.Quote(snapshot.GetName()), app.LocalTime(view.Time(snapshot.GetSource().GetTakenAt())))
	return a.Confirm(app.VolumeConfirmation(volume, warning), yes)
}

const (
	revertCallLimit = 3 * time.Second // for each call, so that the command can show progress
	revertAttempts  = 5               // while background work keeps changing the volume's version
)

// revertWithRetries follows changes of the volume's version, such as those of a move, for as long
// as its latest revert is the one that was seen. That proves that no earlier attempt took effect.
func revertWithRetries(ctx context.Context, a *app.App, c *client.Client, in *metapb.RevertVolumeRequest, seen *metapb.Volume) (*metapb.Volume, error) {
	for attempt := 1; ; attempt++ {
		v, err := awaitRevert(ctx, a, c, in, func() { attempt = 0 }) // a check may outlast many versions
		if !errors.Is(err, block.ErrStale) {
			return v, err
		}
		now := volumeState(ctx, c, in.GetVolumeId()).GetVolume()
		reverted := now.GetRevert().GetFromVersion() != seen.GetRevert().GetFromVersion()
		// The request stops a restore in place, which the leader may then be the first to revert.
		rolledBack := reverted && seen.GetOverwrite().GetRunning() && now.GetRevert().GetSnapshotId() == in.GetSnapshotId()
		if now == nil || reverted && !rolledBack || attempt == revertAttempts {
			return nil, fmt.Errorf("%w; check the volume before you repeat the command", err)
		}
		if in.Version = now.GetVersion(); rolledBack {
			in.Version = now.GetRevert().GetFromVersion()
		}
	}
}

// volumeState returns a volume's state, or nil if that is not available promptly.
func volumeState(ctx context.Context, c *client.Client, id string) *metapb.GetVolumeResponse {
	ctx, cancel := context.WithTimeout(ctx, apiclient.ContactTimeout)
	defer cancel()
	state, _ := c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id}})
	return state
}

// awaitRevert repeats the request until the volume is usable. It gives up after --timeout if the
// cluster has not accepted it by then. Checking the snapshot does not count, and calls checking.
func awaitRevert(ctx context.Context, a *app.App, c *client.Client, in *metapb.RevertVolumeRequest, checking func()) (*metapb.Volume, error) {
	bar, began, accepted := progress.New(a.Err), time.Now(), false
	defer bar.Clear()
	for {
		call, cancel := context.WithTimeout(ctx, revertCallLimit)
		v, err := c.RevertVolume(call, in)
		cancel()
		if err == nil || ctx.Err() == nil && !apiclient.Transient(err) {
			return v, err
		}
		if metapb.DetailOf(err, detail.Checking) != "" && ctx.Err() == nil {
			began = time.Now()
			checking()
			bar.Update("checking the snapshot", "checking the snapshot")
			continue
		}
		state := volumeState(ctx, c, in.GetVolumeId())
		accepted = accepted || state.GetVolume().GetRevert().GetFromVersion() == in.GetVersion()
		switch {
		case ctx.Err() != nil && accepted:
			return nil, fmt.Errorf("%w: the revert continues in the background; `gabion volume show %s` tells when it has finished",
				progress.Stopped(ctx), in.GetVolumeId())
		case ctx.Err() != nil, !accepted && a.Timeout > 0 && time.Since(began) > a.Timeout:
			return nil, fmt.Errorf("%w; `gabion volume show %s` tells whether the revert has begun", err, in.GetVolumeId())
		case accepted:
			showRevert(&bar, state, time.Since(began))
		}
		wait.Sleep(ctx, progress.PollInterval)
	}
}

// showRevert shows which of its two steps a revert has reached. Disks do not report how much of a
// clone is done.
func showRevert(bar *progress.Display, state *metapb.GetVolumeResponse, elapsed time.Duration) {
	step, what := int64(0), "opening the snapshot"
	if state.GetAllocatedExtents() > 0 {
		step, what = 1, "cloning the snapshot"
	}
	if conditions := state.GetConditions(); len(conditions) > 0 && bar.Reason == "" {
		bar.Explain(conditions[0].GetProblem())
	}
	bar.Update(fmt.Sprintf("%s  %s, %s", progress.Bar(step, 2), what, elapsed.Round(time.Second)), fmt.Sprintf("step %d of 2: %s", step+1, what))
}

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
