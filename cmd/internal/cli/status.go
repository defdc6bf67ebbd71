package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

type statusView struct {
	ClusterID       string          `json:"cluster_id"`
	Healthy         bool            `json:"healthy"`
	Causes          []causeView     `json:"causes"` // empty if the leader runs an older release
	Conditions      []conditionView `json:"conditions"`
	Leader          string          `json:"leader"`
	Term            uint64          `json:"term"`
	AppliedIndex    uint64          `json:"applied_index"`
	Voters          []string        `json:"voters"`
	FeatureLevel    uint32          `json:"feature_level"`
	ExtentSize      int64           `json:"extent_size"`
	Endurance       string          `json:"endurance"` // fault tolerance of the metadata service
	Nodes           int64           `json:"nodes"`
	WithoutDisks    int64           `json:"nodes_without_disks"`
	NodesUp         int64           `json:"nodes_up"`
	Disks           int64           `json:"disks"`
	DisksOnline     int64           `json:"disks_online"`
	Volumes         int64           `json:"volumes"`
	Snapshots       int64           `json:"snapshots"` // not counted in Volumes
	Attachments     int64           `json:"attachments"`
	Capacity        int64           `json:"capacity"`
	Used            int64           `json:"used"`
	ProvisionedSize int64           `json:"provisioned"`
	DiskTypes       []diskTypeView  `json:"disk_types"`
	TLS             string          `json:"tls"` // the mode
	PlainNBD        bool            `json:"plain_nbd"`

	leaderless bool
}

// diskTypeView is the space of the working disks of one type.
type diskTypeView struct {
	Type     string `json:"type,omitempty"` // absent: unknown
	Disks    int64  `json:"disks"`
	Capacity int64  `json:"capacity"`
	Used     int64  `json:"used"`
}

func viewDiskType(c *metapb.TypeCapacity) diskTypeView {
	return diskTypeView{c.GetType(), c.GetDisks(), c.GetCapacity(), c.GetUsed()}
}

const statusHelp = `Show the cluster's problems by root cause: how many volumes each affects, what
the cluster is doing about it, the time left, and the next safe step.

The exit code is 0 whenever a server answers. With --check it is 1 unless all
is well.`

func (a *app) statusCommand() *cobra.Command {
	var all, check bool
	cmd := &cobra.Command{
		Use: "status", Short: "Show the cluster's health, problems and remedies", Long: statusHelp, Args: cobra.NoArgs,
		RunE: a.clientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			s, err := readStatus(ctx, c)
			if err != nil {
				return err
			}
			err = a.print(s, func(t *table) {
				showProblems(t, s, all, diskNamer(ctx, c))
				showStatus(t, s)
			})
			if err == nil && check && !s.Healthy {
				return fmt.Errorf("%w: %s", errUnhealthy, needAttention(s))
			}
			return err
		}),
	}
	cmd.Flags().BoolVar(&all, "all", false, "show every cause in full, and list the conditions behind them, one on each line")
	cmd.Flags().BoolVar(&check, "check", false, "exit with 1 if there is an error or a warning")
	return cmd
}

// errUnhealthy is the failure of `gabion status --check`.
var errUnhealthy = errors.New("the cluster is not healthy")

func readStatus(ctx context.Context, c *client.Client) (statusView, error) {
	r, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return statusView{}, err
	}
	s := statusView{
		ClusterID: r.GetClusterId(), Healthy: len(r.GetConditions())+len(r.GetCauses()) == 0,
		Causes: viewAll(viewCause, r.GetCauses()), Conditions: viewAll(viewCondition, r.GetConditions()),
		Leader: r.GetLeader(), Term: r.GetTerm(), AppliedIndex: r.GetAppliedIndex(), Voters: append([]string{}, r.GetVoters()...),
		Endurance: r.GetEndurance(), WithoutDisks: r.GetNodesWithoutDisks(),
		FeatureLevel: r.GetFeatureLevel(), ExtentSize: r.GetExtentSize(),
		Nodes: r.GetNodes(), NodesUp: r.GetNodesUp(), Disks: r.GetDisks(), DisksOnline: r.GetDisksOnline(),
		Volumes: r.GetVolumes(), Snapshots: r.GetSnapshots(), Attachments: r.GetAttachments(),
		Capacity: r.GetCapacity(), Used: r.GetUsed(), ProvisionedSize: r.GetProvisioned(),
		DiskTypes: viewAll(viewDiskType, r.GetDiskTypes()), TLS: r.GetTlsMode().Text(), PlainNBD: r.GetPlainNbd(),
		leaderless: apiclient.Leaderless(r),
	}
	return s, nil
}

func showStatus(t *table, s statusView) {
	t.line("")
	t.row("cluster", s.ClusterID)
	t.row("leader", fmt.Sprintf("%s (term %d, applied %d)", cmp.Or(s.Leader, "none"), s.Term, s.AppliedIndex))
	t.row("voters", strings.Join(s.Voters, ", "))
	if tolerance, advice, _ := strings.Cut(s.Endurance, ": "); advice != "" {
		t.row("metadata", tolerance+":")
		t.row(" ", advice)
	} else if tolerance != "" {
		t.row("metadata", tolerance)
	}
	t.row("tls", s.TLS+choose(s.PlainNBD, ", but NBD clients may be plain", ""))
	showHardware(t, s)
	t.row("volumes", fmt.Sprintf("%d (%d attached), %s provisioned counting all replicas", s.Volumes, s.Attachments, block.FormatSize(s.ProvisionedSize)))
	if s.Snapshots > 0 {
		t.row("snapshots", strconv.FormatInt(s.Snapshots, 10))
	}
}

func showHardware(t *table, s statusView) {
	if s.leaderless {
		t.row("nodes", fmt.Sprintf("%d, state unknown", s.Nodes))
		t.row("disks", fmt.Sprintf("%d, state unknown", s.Disks))
		t.row("space", "unknown")
		return
	}
	nodes := fmt.Sprintf("%d of %d up", s.NodesUp, s.Nodes)
	if s.WithoutDisks > 0 {
		nodes += fmt.Sprintf(", %d without disks", s.WithoutDisks)
	}
	t.row("nodes", nodes)
	t.row("disks", fmt.Sprintf("%d of %d online", s.DisksOnline, s.Disks))
	t.row("space", fmt.Sprintf("%s free of %s", block.FormatSize(s.Capacity-s.Used), block.FormatSize(s.Capacity)))
	if len(s.DiskTypes) > 1 {
		for _, c := range s.DiskTypes {
			t.row("  "+cmp.Or(c.Type, "no type"), fmt.Sprintf("%s free of %s on %s", block.FormatSize(c.Capacity-c.Used), block.FormatSize(c.Capacity), count(c.Disks, "disk")))
		}
	}
}

// conditionObject formats the subject of a condition, such as "volume NAME" or "disk ID".
func conditionObject(o object, diskName func(string) string) string {
	kind, name, named := o.split()
	if !named {
		return kind
	}
	if _, err := block.ParseUUID(name); kind == "disk" && err == nil {
		return "disk " + diskName(name)
	}
	return kind + " " + text.Quote(name)
}

// withPeriod ends a non-empty s with a period.
func withPeriod(s string) string {
	if s == "" || strings.HasSuffix(s, ".") {
		return s
	}
	return s + "."
}
