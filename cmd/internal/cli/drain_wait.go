package cli

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

const drainStallAfter = 5 * time.Second // without progress, before looking for the reason

// awaitDrain shows progress on standard error until the disks are empty, and returns them. A drain
// can take hours, so only an explicit --timeout limits the wait.
func (a *app) awaitDrain(ctx context.Context, cmd *cobra.Command, disks []*metapb.Disk) ([]*metapb.Disk, error) {
	w := drainWatch{disks: disks, display: drainDisplay{progress: newProgress(a.err)}}
	err := a.withClientFor(ctx, a.waitLimit(cmd), func(ctx context.Context, c *client.Client) error { return w.run(ctx, c) })
	return w.disks, err
}

// drainLeft is the remaining work of a drain. Only groups decides when it is complete; bytes is an
// estimate, and 0 if the server gives none.
type drainLeft struct{ groups, bytes int64 }

func (l drainLeft) String() string {
	if l.bytes == 0 {
		return count(l.groups, "extent group")
	}
	return block.FormatSize(l.bytes) + " in " + count(l.groups, "extent group")
}

// drainWatch follows the drain of some disks.
type drainWatch struct {
	disks     []*metapb.Disk // as last listed
	left      drainLeft
	checkedAt time.Time // of the last progress, or search for an obstacle
	display   drainDisplay
}

func (w *drainWatch) run(ctx context.Context, c metapb.MetadataClient) error {
	return w.display.follow(ctx, "drain", func(ctx context.Context) (bool, error) {
		err := w.poll(ctx, c)
		return w.left.groups == 0, err
	})
}

func (w *drainWatch) poll(ctx context.Context, c metapb.MetadataClient) error {
	r, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
	if err != nil {
		return err
	}
	w.disks = slices.DeleteFunc(r.GetDisks(), func(d *metapb.Disk) bool { return !w.watches(d.GetId()) })
	plan, _ := c.GetRebalance(ctx, &metapb.GetRebalanceRequest{}) // an older server has no plan
	var left drainLeft
	for _, d := range w.disks {
		if !placement.Leaves(d) {
			return fmt.Errorf("%w: the drain of disk %s was cancelled", block.ErrPrecondition, metadata.DiskName(d))
		}
		left.groups += d.GetRuns()
		left.bytes += plan.GetLeavingBytes()[d.GetId()]
	}
	if left.groups > 0 {
		w.display.show(left)
	}
	switch {
	case left.groups != w.left.groups:
		w.checkedAt = time.Now()
		w.display.explain("")
	case left.groups > 0 && time.Since(w.checkedAt) >= drainStallAfter:
		w.checkedAt = time.Now()
		w.display.explain(w.obstacle(ctx, c, plan))
	}
	w.left = left
	return nil
}

func (w *drainWatch) watches(id string) bool {
	return slices.ContainsFunc(w.disks, func(d *metapb.Disk) bool { return d.GetId() == id })
}

// obstacle returns why the drain does not advance, or "" if the server knows no reason.
func (w *drainWatch) obstacle(ctx context.Context, c metapb.MetadataClient, plan *metapb.GetRebalanceResponse) string {
	if plan.GetSettings().GetPaused() {
		return "Data movement is paused: run `gabion rebalance resume`."
	}
	for _, o := range plan.GetObstacles() {
		if w.watches(o.GetDiskId()) {
			return fmt.Sprintf("volume %s: %s %s", text.Quote(o.GetVolumeName()), withPeriod(o.GetProblem()), withPeriod(o.GetRemedy()))
		}
	}
	// An older server names obstacles only in its status.
	status, _ := c.GetStatus(ctx, &metapb.GetStatusRequest{}) // the next poll reports an outage
	for _, problem := range status.GetConditions() {
		if _, id, _ := object(problem.GetObject()).split(); w.watches(id) && strings.Contains(problem.GetRemedy(), "cannot move") {
			return problem.GetRemedy()
		}
	}
	return ""
}

// drainDisplay shows the progress of a drain.
type drainDisplay struct {
	progress
	total drainLeft // the most that was ever left
}

func (d *drainDisplay) show(left drainLeft) {
	d.total = drainLeft{max(d.total.groups, left.groups), max(d.total.bytes, left.bytes)}
	d.update(d.bar(left), fmt.Sprintf("draining: %s left", left))
}

func (d *drainDisplay) bar(left drainLeft) string {
	done, total := d.total.groups-left.groups, d.total.groups
	amount := fmt.Sprintf("%d of %s", done, count(total, "extent group"))
	if left.bytes > 0 {
		done, total = d.total.bytes-left.bytes, d.total.bytes
		amount = block.FormatSize(done) + " of " + block.FormatSize(total)
	}
	return "draining " + progressBar(done, total) + "  " + amount
}
