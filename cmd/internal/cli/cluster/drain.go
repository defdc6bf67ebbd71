package cluster

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/raft/view"
)

const drainHelp = `The data moves in the background while volumes stay in use. Without --wait the
command returns immediately: do not remove the hardware until "gabion status"
reports that the drain is complete. Interrupting --wait does not stop the drain.
--undo cancels it.`

func nodeDrainCommand(a *app.App) *cobra.Command {
	return drainCommand(a, "node", &cobra.Command{
		Use: "drain NAME", Short: "Move all data from a node to other nodes",
		Long: "Move all data from a node's disks to other nodes. This also works if the node is\npermanently down. If the quorum needs the node's vote, another server takes it.\n\n" + drainHelp,
		Args: nodeArgument,
	})
}

func diskDrainCommand(a *app.App) *cobra.Command {
	return drainCommand(a, "disk", &cobra.Command{
		Use: "drain DISK", Short: "Move all data from a disk to other disks",
		Long: "Move all data from a disk to other disks. This also works if the disk has failed.\n" +
			diskArgumentHelp + "\n\n" + drainHelp,
		Args: diskArgument,
	})
}

// drainCommand completes the drain command for a kind, "node" or "disk".
func drainCommand(a *app.App, kind string, cmd *cobra.Command) *cobra.Command {
	var undo, wait bool
	cmd.RunE = a.Action(func(ctx context.Context, args []string) error {
		if undo && wait {
			return process.Usagef("--undo takes effect at once: omit --wait")
		}
		in, name := &metapb.DrainRequest{Undo: undo}, args[0]
		disks, err := a.Ask(ctx, func(ctx context.Context, c *client.Client) (_ []*metapb.Disk, err error) {
			if kind == "disk" {
				if in.Disk, err = app.ResolveDisk(ctx, c, name); err != nil {
					return nil, err
				}
				name = app.DiskNamer(ctx, c)(in.Disk)
			} else {
				in.Node = name
			}
			r, err := c.Drain(ctx, in)
			return r.GetDisks(), err
		})
		if err == nil && wait {
			disks, err = awaitDrain(ctx, a, cmd, disks)
		}
		if err != nil {
			return err
		}
		views := view.All(viewDisk, disks)
		var vote string
		if kind == "node" && !undo && !slices.ContainsFunc(views, func(d diskView) bool { return d.Left > 0 }) {
			if vote, err = voteSummary(ctx, a, cmd, name, wait); err != nil {
				return err
			}
		}
		return a.PrintLine(views, kind+" "+name+" "+cmp.Or(vote, drainSummary(undo, views)))
	})
	cmd.Flags().BoolVar(&undo, "undo", false, "cancel the drain")
	cmd.Flags().BoolVar(&wait, "wait", false, "show progress until the drain is complete; has no time limit unless --timeout is given")
	return cmd
}

// drainSummary describes the state of a drain. It says "drained" only when no data is left.
func drainSummary(undo bool, disks []diskView) string {
	var left int64
	for _, d := range disks {
		left += d.Left
	}
	switch {
	case undo:
		return "is no longer draining"
	case left == 0:
		return "is drained: it holds no volume data and can be removed"
	}
	return fmt.Sprintf("is draining: %s left to move. Do not remove it yet: `gabion status` shows the progress", text.Count(left, "extent group"))
}

const drainColumnsHelp = `LEAVING is "draining" while a drain moves data away, "drained" when it is complete,
and "lost" if a disk was unavailable for longer than --rebuild-after. LEFT is the
number of extent groups still to move. A node that keeps other disks shows "partly".`

// drainColumns returns the LEAVING and LEFT columns; see drainColumnsHelp.
func drainColumns(drained, lost bool, left int64) (state, groups string) {
	switch {
	case drained:
		return app.Choose(left > 0, "draining", "drained"), strconv.FormatInt(left, 10)
	case lost:
		return "lost", strconv.FormatInt(left, 10)
	}
	return "", ""
}

const partlyLeaving = "partly"

// drainColumns returns a node's LEAVING and LEFT columns. A node that keeps some disks is "partly"
// leaving, and never "drained".
func (n *nodeView) drainColumns(disks []*metapb.Disk) (state, groups string) {
	state, groups = drainColumns(n.Drained, n.Lost, n.Left)
	if state != "" && slices.ContainsFunc(disks, func(d *metapb.Disk) bool {
		return d.GetNode() == n.Name && !d.GetDrained() && !d.GetLost()
	}) {
		state = partlyLeaving
	}
	return state, groups
}

// addDrainState sums up the drain state of the node's disks.
func (n *nodeView) addDrainState(disks []*metapb.Disk) {
	for _, d := range disks {
		if d.GetNode() == n.Name {
			n.Drained, n.Lost, n.Left = n.Drained || d.GetDrained(), n.Lost || d.GetLost(), n.Left+d.GetExtentGroups()
		}
	}
}

const (
	voteMoving = "holds no volume data, and is handing its vote over to another server. Do not stop it yet: " +
		"`gabion node drain %s --wait` returns when that is done"
	voteNeeded = "holds no volume data, but cannot hand over its vote, and stopping it would stop the cluster: " +
		"start or repair the other servers, or start a new one with --join"
)

// standingOf returns a node's part in the quorum. It is nil if there is nothing to report.
func standingOf(ctx context.Context, c metapb.MetadataClient, node string) (*metapb.Standing, error) {
	r, err := c.ListNodes(ctx, &metapb.ListNodesRequest{})
	return r.GetStandings()[node], err
}

// voteSummary describes a node without data whose vote the quorum needs, and is "" for any other.
// With wait it waits for the handover, and fails if there is none.
func voteSummary(ctx context.Context, a *app.App, cmd *cobra.Command, node string, wait bool) (summary string, err error) {
	var vote metapb.Standing_Vote
	poll := func(ctx context.Context, c *client.Client) error {
		s, err := standingOf(ctx, c, node)
		vote = s.GetVote()
		return err
	}
	if err = a.WithClient(ctx, poll); err == nil && wait && vote == metapb.Standing_MOVING {
		display := progress.New(a.Err)
		err = a.WithClientFor(ctx, a.WaitLimit(cmd), func(ctx context.Context, c *client.Client) error {
			return display.Follow(ctx, "drain", func(ctx context.Context) (bool, error) {
				display.Update("handing over the vote", "draining: handing over the vote")
				err := poll(ctx, c)
				return vote != metapb.Standing_MOVING, err
			})
		})
	}
	switch {
	case err != nil:
		return "", err
	case vote == metapb.Standing_MOVING:
		return fmt.Sprintf(voteMoving, text.ShellWord(node)), nil
	case vote != metapb.Standing_NEEDED:
		return "", nil
	case wait:
		return "", fmt.Errorf("%w: node %s %s", block.ErrPrecondition, node, voteNeeded)
	}
	return voteNeeded, nil
}

const drainStallAfter = 5 * time.Second // without progress, before looking for the reason

// awaitDrain shows progress on standard error until the disks are empty, and returns them. A drain
// can take hours, so only an explicit --timeout limits the wait.
func awaitDrain(ctx context.Context, a *app.App, cmd *cobra.Command, disks []*metapb.Disk) ([]*metapb.Disk, error) {
	w := drainWatch{disks: disks, display: progress.New(a.Err)}
	err := a.WithClientFor(ctx, a.WaitLimit(cmd), func(ctx context.Context, c *client.Client) error { return w.run(ctx, c) })
	return w.disks, err
}

// drainLeft is the remaining work of a drain. Only groups decides when it is complete; bytes is an
// estimate, and 0 if the server gives none.
type drainLeft struct{ groups, bytes int64 }

func (l drainLeft) String() string {
	if l.bytes == 0 {
		return text.Count(l.groups, "extent group")
	}
	return block.FormatSize(l.bytes) + " in " + text.Count(l.groups, "extent group")
}

// drainWatch follows the drain of some disks.
type drainWatch struct {
	disks     []*metapb.Disk // as last listed
	left      drainLeft
	total     drainLeft // the most that was ever left
	checkedAt time.Time // of the last progress, or search for an obstacle
	display   progress.Display
}

func (w *drainWatch) run(ctx context.Context, c metapb.MetadataClient) error {
	return w.display.Follow(ctx, "drain", func(ctx context.Context) (bool, error) {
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
	plan, _ := c.GetRebalance(ctx, &metapb.GetRebalanceRequest{}) // the plan only adds the bytes and the obstacles
	var left drainLeft
	for _, d := range w.disks {
		if !placement.Leaves(d) {
			return fmt.Errorf("%w: the drain of disk %s was cancelled", block.ErrPrecondition, metadata.DiskName(d))
		}
		left.groups += d.GetExtentGroups()
		left.bytes += plan.GetLeavingBytes()[d.GetId()]
	}
	if left.groups > 0 {
		w.show(left)
	}
	switch {
	case left.groups != w.left.groups:
		w.checkedAt = time.Now()
		w.display.Explain("")
	case left.groups > 0 && time.Since(w.checkedAt) >= drainStallAfter:
		w.checkedAt = time.Now()
		w.display.Explain(w.obstacle(plan))
	}
	w.left = left
	return nil
}

func (w *drainWatch) watches(id string) bool {
	return slices.ContainsFunc(w.disks, func(d *metapb.Disk) bool { return d.GetId() == id })
}

// obstacle returns why the drain does not advance, or "" if the server knows no reason.
func (w *drainWatch) obstacle(plan *metapb.GetRebalanceResponse) string {
	if plan.GetSettings().GetPaused() {
		return remedy.MovesPaused
	}
	for _, o := range plan.GetObstacles() {
		if w.watches(o.GetDiskId()) {
			return fmt.Sprintf("volume %s: %s %s", text.Quote(o.GetVolumeName()), app.WithPeriod(o.GetProblem()), app.WithPeriod(o.GetRemedy()))
		}
	}
	return ""
}

func (w *drainWatch) show(left drainLeft) {
	w.total = drainLeft{max(w.total.groups, left.groups), max(w.total.bytes, left.bytes)}
	done, total := w.total.groups-left.groups, w.total.groups
	amount := fmt.Sprintf("%d of %s", done, text.Count(total, "extent group"))
	if left.bytes > 0 {
		done, total = w.total.bytes-left.bytes, w.total.bytes
		amount = block.FormatSize(done) + " of " + block.FormatSize(total)
	}
	w.display.Update("draining "+progress.Bar(done, total)+"  "+amount, fmt.Sprintf("draining: %s left", left))
}
