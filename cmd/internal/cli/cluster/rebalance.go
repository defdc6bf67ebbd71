package cluster

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const rebalanceHelp = `Show the planned data movement and its progress. The cluster moves data by itself,
for these reasons, in order of priority:

  rebuild   a replica was missing for longer than --rebuild-after
  drain     an operator is draining a disk
  policy    a volume's replicas do not match its policy
  relief    a disk is more than 90% full
  locality  a volume with --locality consumer has no replica on its consumer's node
  balance   some disks are much fuller than others

A move is urgent if a write waits for it. A move without FROM adds a replica, and
one without TO drops a replica. Sizes are estimates.`

// RebalanceCommand returns `gabion rebalance`.
func RebalanceCommand(a *app.App) *cobra.Command {
	cmd := app.Group("rebalance", "Show, pause or limit the movement of data between disks",
		pauseCommand(a, "pause", "Pause all moves except rebuilds and those that writes wait for", true),
		pauseCommand(a, "resume", "Resume paused moves", false),
		limitCommand(a))
	cmd.Long = rebalanceHelp
	cmd.RunE = a.CallAction(metapb.MetadataClient.GetRebalance, func(ctx context.Context, c *client.Client, r *metapb.GetRebalanceResponse) error {
		v := viewRebalance(r)
		return a.Print(v, func(t *app.Table) { v.write(t, app.DiskNamer(ctx, c)) })
	})
	return cmd
}

func pauseCommand(a *app.App, use, short string, paused bool) *cobra.Command {
	return &cobra.Command{
		Use: use, Short: short, Args: cobra.NoArgs,
		RunE: a.Action(func(ctx context.Context, _ []string) error {
			return configureRebalance(ctx, a, &metapb.ConfigureRebalanceRequest{Paused: &paused})
		}),
	}
}

func limitCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "limit RATE|none", Short: "Limit the whole cluster's background copying, in bytes per second",
		Example: "  gabion rebalance limit 200MiB/s\n  gabion rebalance limit none",
		Args:    app.ExactArgs("give one rate, such as 200MiB/s, or none", "RATE"),
		RunE: a.Action(func(ctx context.Context, args []string) error {
			rate, err := parseRate(args[0])
			if err != nil {
				return process.Usagef("%v", err)
			}
			return configureRebalance(ctx, a, &metapb.ConfigureRebalanceRequest{Rate: &rate})
		}),
	}
}

// parseRate returns the bytes per second of a size with an optional "/s", or 0 for "none".
func parseRate(text string) (int64, error) {
	if text == "none" {
		return 0, nil
	}
	rate, err := units.ParseRate(text)
	if err == nil && rate == 0 {
		err = fmt.Errorf("the rate %.40q is zero: write none for no limit, or run `gabion rebalance pause`", text)
	}
	return rate, err
}

func configureRebalance(ctx context.Context, a *app.App, in *metapb.ConfigureRebalanceRequest) error {
	settings, err := a.Call(ctx, metapb.MetadataClient.ConfigureRebalance, in)
	if err != nil {
		return err
	}
	v := viewRebalanceSettings(settings)
	return a.Print(v, v.write)
}

type rebalanceSettingsView struct {
	Paused bool  `json:"paused"`
	Rate   int64 `json:"rate,omitempty"` // bytes per second
}

func viewRebalanceSettings(s *metapb.RebalanceSettings) rebalanceSettingsView {
	return rebalanceSettingsView{Paused: s.GetPaused(), Rate: s.GetRate()}
}

func (v rebalanceSettingsView) write(t *app.Table) {
	t.Row("Rebalancing:", app.Choose(v.Paused, "paused, except for rebuilds and moves that writes wait for", "on"))
	t.Row("Rate limit:", app.Choose(v.Rate > 0, block.FormatSize(v.Rate)+"/s", "none"))
}

type rebalanceView struct {
	rebalanceSettingsView
	BytesDone int64          `json:"bytes_done"`
	BytesLeft int64          `json:"bytes_left"`
	Running   int64          `json:"running"`
	Queued    int64          `json:"queued"`
	Blocked   int64          `json:"blocked"`
	Transfers []transferView `json:"transfers"`
	Obstacles []obstacleView `json:"obstacles"`
}

type transferView struct {
	Volume    string `json:"volume"`
	VolumeID  string `json:"volume_id"`
	FromDisk  string `json:"from_disk,omitempty"`
	ToDisk    string `json:"to_disk,omitempty"`
	Reason    string `json:"reason"`
	Urgent    bool   `json:"urgent"`
	State     string `json:"state"`
	BytesDone int64  `json:"bytes_done"`
	BytesLeft int64  `json:"bytes_left"`
}

type obstacleView struct {
	Volume   string `json:"volume"`
	VolumeID string `json:"volume_id"`
	Disk     string `json:"disk,omitempty"`
	Reason   string `json:"reason"`
	Problem  string `json:"problem"`
	Remedy   string `json:"remedy"`
}

func viewRebalance(r *metapb.GetRebalanceResponse) rebalanceView {
	return rebalanceView{
		rebalanceSettingsView: viewRebalanceSettings(r.GetSettings()),

		BytesDone: r.GetBytesDone(), BytesLeft: r.GetBytesLeft(),
		Running: r.GetRunning(), Queued: r.GetQueued(), Blocked: r.GetBlocked(),
		Transfers: view.All(viewTransfer, r.GetTransfers()), Obstacles: view.All(viewObstacle, r.GetObstacles()),
	}
}

func viewTransfer(m *metapb.Transfer) transferView {
	return transferView{
		Volume: m.GetVolumeName(), VolumeID: m.GetVolumeId(), FromDisk: m.GetFromDisk(), ToDisk: m.GetToDisk(),
		Reason: strings.ToLower(m.GetReason().String()), Urgent: m.GetUrgent(), State: strings.ToLower(m.GetState().String()),
		BytesDone: m.GetBytesDone(), BytesLeft: m.GetBytesLeft(),
	}
}

func viewObstacle(o *metapb.Obstacle) obstacleView {
	return obstacleView{
		Volume: o.GetVolumeName(), VolumeID: o.GetVolumeId(), Disk: o.GetDiskId(),
		Reason: strings.ToLower(o.GetReason().String()), Problem: o.GetProblem(), Remedy: o.GetRemedy(),
	}
}

func (v rebalanceView) write(t *app.Table, diskName func(id string) string) {
	v.rebalanceSettingsView.write(t)
	if v.Running+v.Queued+v.Blocked == 0 {
		t.Line("\nNo moves are planned.")
		return
	}
	t.Row("Moves:", fmt.Sprintf("%d running, %d queued, %d blocked", v.Running, v.Queued, v.Blocked))
	if len(v.Transfers) > 0 {
		t.Row("Progress:", fmt.Sprintf("%s moved, %s left", block.FormatSize(v.BytesDone), block.FormatSize(v.BytesLeft)))
		t.Line("")
		t.Row("VOLUME", "REASON", "STATE", "FROM", "TO", "MOVED", "LEFT")
	}
	for _, m := range v.Transfers {
		t.Row(text.Quote(m.Volume), m.Reason+app.Choose(m.Urgent, ",urgent", ""), m.State, diskName(m.FromDisk), diskName(m.ToDisk),
			block.FormatSize(m.BytesDone), block.FormatSize(m.BytesLeft))
	}
	for _, o := range v.Obstacles {
		t.Line(fmt.Sprintf("\nBLOCKED volume %s: %s\n  %s", text.Quote(o.Volume), app.Printable(o.Problem), app.Printable(o.Remedy)))
	}
	if more := v.Running + v.Queued + v.Blocked - int64(len(v.Transfers)+len(v.Obstacles)); more > 0 {
		t.Line(fmt.Sprintf("\nThis list omits %s.", text.Count(more, "more move")))
	}
}
