package volume

import (
	"bufio"
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// SnapshotCommand returns `gabion snapshot`.
func SnapshotCommand(a *app.App) *cobra.Command {
	return app.Group("snapshot", "Create, list, compare, revert to and delete snapshots of volumes",
		snapshotCreateCommand(a), snapshotListCommand(a), snapshotDiffCommand(a), snapshotRevertCommand(a), snapshotDeleteCommand(a), groupCommand(a))
}

func snapshotCreateCommand(a *app.App) *cobra.Command {
	var noFlush bool
	cmd := &cobra.Command{
		Use: "create VOLUME SNAPSHOT", Short: "Take a snapshot of a volume, even while it is in use",
		Long: `Take a snapshot of a volume, even while it is in use. If the volume is mounted,
its node first syncs the file system. The snapshot contains every acknowledged
write, and uses additional space only as the volume is overwritten. Repeating the
command waits for an unfinished snapshot, and succeeds only if the volume still
has the snapshot's content.

For several volumes at one moment: gabion snapshot group create
To restore a snapshot: gabion volume create NAME --from SNAPSHOT`,
		Example:           "  gabion snapshot create db before-upgrade",
		ValidArgsFunction: a.CompleteVolume,
		Args:              app.ExactArgs("name the volume and the snapshot", "VOLUME SNAPSHOT"),
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		v, err := withCloner(ctx, a, cmd, func(ctx context.Context, c *client.Client, cloner *transfer.Cloner) (*metapb.Volume, error) {
			source, err := a.FindVolume(ctx, c, args[0])
			if err != nil {
				return nil, err
			}
			return cloner.Clone(ctx, c, &metapb.CutVolumeRequest{
				Source: app.RefByID(source), Volume: &metapb.CreateVolumeRequest{Name: args[1]}, Snapshot: true, SkipFlush: noFlush,
			})
		})
		if err != nil {
			return err
		}
		noticeUnflushed(a, v)
		return a.PrintVolume(v, app.Label(v)+" is ready")
	})
	addNoFlushFlag(cmd, &noFlush)
	return cmd
}

func addNoFlushFlag(cmd *cobra.Command, skip *bool) {
	cmd.Flags().BoolVar(skip, "no-flush", false, "do not sync mounted file systems first; the result is only crash-consistent")
}

// noticeUnflushed says which new snapshots or clones may lack cached data. JSON has a field for it.
func noticeUnflushed(a *app.App, made ...*metapb.Volume) {
	for _, v := range made {
		if problem := v.GetSource().GetFlush().GetProblem(); problem != "" && !a.WantsJSON() {
			a.Notice(app.Label(v) + " is only crash-consistent: " + problem)
		}
	}
}

func snapshotListCommand(a *app.App) *cobra.Command {
	var volume string
	cmd := &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List snapshots by name", Args: cobra.NoArgs,
		Long: "List snapshots by name.\n\n" + usageHelp,
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			in := &metapb.ListVolumesRequest{Snapshots: true}
			if volume != "" {
				found, err := a.FindVolume(ctx, c, volume)
				if err != nil {
					return err
				}
				in.SourceId = found.GetVolume().GetId()
			}
			snapshots, err := apiclient.ListVolumes(ctx, c, in)
			if err != nil {
				return err
			}
			views := view.All(view.VolumeOf, snapshots)
			return a.Print(views, func(t *app.Table) {
				claimOf := app.ClaimNamer(ctx, c)
				t.Row("NAME", "VOLUME", "SIZE", "USED", "AGE", "ID", "EXCLUSIVE", "FLUSHED", "CLAIM")
				for _, v := range views {
					taken := app.Choose(v.Source.Pending, "pending", app.Age(v.Source.TakenAt))
					t.Row(text.Quote(v.Name), text.Quote(v.Source.VolumeName), block.FormatSize(v.Size), block.FormatSize(v.Used), taken, v.ID, measuredSize(v.Exclusive),
						app.Choose(v.Source.Flushed, "yes", "no"), app.ClaimCell(claimOf(v.Source.VolumeID)))
				}
			})
		}),
	}
	cmd.Flags().StringVar(&volume, "volume", "", "list only the snapshots of this `VOLUME` (name, id, or NAMESPACE/CLAIM)")
	return cmd
}

func snapshotDeleteCommand(a *app.App) *cobra.Command {
	cmd := a.WithVolumeArg(deleteCommand(a, true))
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
		return a.CompleteVolumes(cmd, args, &metapb.ListVolumesRequest{Snapshots: true})
	}
	return cmd
}

func snapshotDiffCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use: "diff [BASE] SNAPSHOT", Short: "List the byte ranges in which two snapshots may differ",
		Long: `List the byte ranges in which SNAPSHOT may differ from BASE, without reading their
data. Every byte outside the ranges is equal in both. Without BASE, list the
ranges of SNAPSHOT that may hold data.

A range is "data" if it was written, "zero" if SNAPSHOT has only zeros there, and
"assumed" if it could not be compared, for example because a server is down.
With -o json, each range is one object on its own line. The list is complete only
if the command succeeds.`,
		Example: "  gabion snapshot diff monday tuesday",
		ValidArgsFunction: func(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
			return a.CompleteVolumes(cmd, args[min(len(args), 1):], &metapb.ListVolumesRequest{Snapshots: true})
		},
		Args: app.CheckArgs(cobra.RangeArgs(1, 2), "name one or two snapshots", "[BASE] SNAPSHOT"),
	}
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		volumes, err := findVolumes(ctx, a, args)
		if err != nil {
			return err
		}
		var base string
		if len(volumes) == 2 {
			base = volumes[0].GetId()
		}
		return a.WithClientFor(ctx, a.WaitLimit(cmd), func(ctx context.Context, c *client.Client) error {
			return printChanges(ctx, a, pageLimiter{c, a.Timeout}, base, volumes[len(volumes)-1].GetId())
		})
	})
	return cmd
}

// findVolumes looks up volumes or snapshots by name or id.
func findVolumes(ctx context.Context, a *app.App, texts []string) ([]*metapb.Volume, error) {
	return a.Ask(ctx, func(ctx context.Context, c *client.Client) (volumes []*metapb.Volume, _ error) {
		for _, text := range texts {
			found, err := a.FindVolume(ctx, c, text)
			if err != nil {
				return nil, err
			}
			volumes = append(volumes, found.GetVolume())
		}
		return volumes, nil
	})
}

// pageLimiter applies --timeout to each page, because the whole listing has no limit by default.
type pageLimiter struct {
	api     client.Differ
	timeout time.Duration
}

func (p pageLimiter) DiffSnapshots(ctx context.Context, in *metapb.DiffSnapshotsRequest, opts ...grpc.CallOption) (*metapb.DiffSnapshotsResponse, error) {
	ctx, cancel := apiclient.WithLimit(ctx, p.timeout)
	defer cancel()
	return p.api.DiffSnapshots(ctx, in, opts...)
}

// changeView is the JSON of one range.
type changeView struct {
	Offset int64  `json:"offset"`
	Length int64  `json:"length"`
	Kind   string `json:"kind"` // data, zero or assumed
}

// changeWriter prints ranges as they arrive, and joins those that continue each other.
type changeWriter struct {
	out   *bufio.Writer
	json  bool
	held  changeView // not printed yet
	total int64      // bytes
	lines int64
}

func (w *changeWriter) add(r *metapb.ChangedRange) error {
	next := changeView{r.GetOffset(), r.GetLength(), app.Choose(r.GetAssumed(), "assumed", app.Choose(r.GetZero(), "zero", "data"))}
	if w.total += next.Length; next.Kind == w.held.Kind && next.Offset == w.held.Offset+w.held.Length {
		w.held.Length += next.Length
		return nil
	}
	err := w.release()
	w.held = next
	return err
}

// release prints the held range.
func (w *changeWriter) release() error {
	const columns = "%-15v %-15v %s\n" // wide enough for the largest volume
	if w.held.Length == 0 {
		return nil
	}
	if w.lines++; w.json {
		return app.WriteJSON(w.out, w.held, "")
	}
	if w.lines == 1 {
		fmt.Fprintf(w.out, columns, "OFFSET", "LENGTH", "KIND")
	}
	_, err := fmt.Fprintf(w.out, columns, w.held.Offset, w.held.Length, w.held.Kind)
	return err
}

func printChanges(ctx context.Context, a *app.App, api client.Differ, base, snapshot string) error {
	w, bar := changeWriter{out: bufio.NewWriter(a.Out), json: a.WantsJSON()}, progress.New(a.Err)
	bar.Postpone()
	defer bar.Clear()
	var size int64
	for page, err := range client.ChangePages(ctx, api, base, snapshot, 0) {
		if err != nil {
			return err
		}
		bar.Clear()
		for _, r := range page.GetRanges() {
			if err := w.add(r); err != nil {
				return err
			}
		}
		if err := w.out.Flush(); err != nil {
			return err
		}
		if size = page.GetSize(); page.GetNextOffset() < size {
			bar.Update(progress.Bar(page.GetNextOffset(), size), fmt.Sprintf("compared %d%%", progress.Percent(page.GetNextOffset(), size)))
		}
	}
	if err := w.release(); err != nil {
		return err
	}
	if err := w.out.Flush(); err != nil || w.json {
		return err
	}
	_, err := fmt.Fprintf(a.Err, "%s of %s in %s\n", block.FormatSize(w.total), block.FormatSize(size), text.Count(w.lines, "range"))
	return err
}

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
