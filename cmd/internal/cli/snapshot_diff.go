package cli

import (
	"bufio"
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) snapshotDiffCommand() *cobra.Command {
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
			return a.complete(cmd, args[min(len(args), 1):], &metapb.ListVolumesRequest{Snapshots: true})
		},
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) != 1 && len(args) != 2 {
				return fmt.Errorf("name one or two snapshots: %s [BASE] SNAPSHOT", cmd.CommandPath())
			}
			return nil
		},
	}
	cmd.RunE = a.action(func(ctx context.Context, args []string) error {
		volumes, err := a.findVolumes(ctx, args)
		if err != nil {
			return err
		}
		var base string
		if len(volumes) == 2 {
			base = volumes[0].GetId()
		}
		return a.withClientFor(ctx, a.waitLimit(cmd), func(ctx context.Context, c *client.Client) error {
			return a.printChanges(ctx, pageLimiter{c, a.timeout}, base, volumes[len(volumes)-1].GetId())
		})
	})
	return cmd
}

// findVolumes looks up volumes or snapshots by name or id.
func (a *app) findVolumes(ctx context.Context, texts []string) (volumes []*metapb.Volume, err error) {
	err = a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
		for _, text := range texts {
			found, err := a.findVolume(ctx, c, text)
			if err != nil {
				return err
			}
			volumes = append(volumes, found.GetVolume())
		}
		return nil
	})
	return volumes, err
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
	next := changeView{r.GetOffset(), r.GetLength(), choose(r.GetAssumed(), "assumed", choose(r.GetZero(), "zero", "data"))}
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
		return writeJSON(w.out, w.held, "")
	}
	if w.lines == 1 {
		fmt.Fprintf(w.out, columns, "OFFSET", "LENGTH", "KIND")
	}
	_, err := fmt.Fprintf(w.out, columns, w.held.Offset, w.held.Length, w.held.Kind)
	return err
}

func (a *app) printChanges(ctx context.Context, api client.Differ, base, snapshot string) error {
	w, bar := changeWriter{out: bufio.NewWriter(a.out), json: a.wantsJSON()}, newProgress(a.err)
	bar.postpone()
	defer bar.clear()
	var size int64
	for page, err := range client.ChangePages(ctx, api, base, snapshot, 0) {
		if err != nil {
			return err
		}
		bar.clear()
		for _, r := range page.GetRanges() {
			if err := w.add(r); err != nil {
				return err
			}
		}
		if err := w.out.Flush(); err != nil {
			return err
		}
		if size = page.GetSize(); page.GetNextOffset() < size {
			bar.update(progressBar(page.GetNextOffset(), size), fmt.Sprintf("compared %d%%", percent(page.GetNextOffset(), size)))
		}
	}
	if err := w.release(); err != nil {
		return err
	}
	if err := w.out.Flush(); err != nil || w.json {
		return err
	}
	_, err := fmt.Fprintf(a.err, "%s of %s in %s\n", block.FormatSize(w.total), block.FormatSize(size), count(w.lines, "range"))
	return err
}
