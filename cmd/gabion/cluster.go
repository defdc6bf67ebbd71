package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func (a *app) nodeCommand() *cobra.Command {
	return group("node", "List, drain and remove the servers of the cluster", a.nodeReadyCommand(), a.nodeDrainCommand(), a.nodeRemoveCommand(), &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List nodes by name", Args: cobra.NoArgs,
		RunE: a.act(func(ctx context.Context, _ []string) error {
			return a.ask(ctx, func(ctx context.Context, c *client.Client) error {
				r, err := c.ListNodes(ctx, &metapb.ListNodesRequest{})
				if err != nil {
					return err
				}
				disks, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
				if err != nil {
					return err
				}
				views := viewAll(viewNode, r.GetNodes())
				for i := range views {
					views[i].leaves(disks.GetDisks())
				}
				return a.print(views, func(t *table) {
					t.row("NAME", "RACK", "STATE", "ROLE", "SEEN", "OUTDATED", "NBD", "SOCKET", "VERSION", "LEAVING", "LEFT")
					for _, n := range views {
						leaving, left := shown(n.Drained, n.Lost, n.Left)
						t.row(n.Name, n.Rack, upOrDown(n.Up), n.Role, age(n.SeenAt), strconv.FormatInt(n.Outdated, 10), n.NBDAddress, n.NBDSocket, n.Version, leaving, left)
					}
				})
			})
		}),
	})
}

func (a *app) nodeReadyCommand() *cobra.Command {
	return &cobra.Command{
		Use: "ready NAME", Short: "Fail unless a node is up and has all writes",
		Long: `Fail unless the server of a node is up and the copies on its disks have all
writes. Only then is it time to stop the next server, so this is for scripts that
upgrade one after the other, and for the probes of Kubernetes.`,
		Args: nodeArgument,
		RunE: a.act(func(ctx context.Context, args []string) error {
			return a.ask(ctx, func(ctx context.Context, c *client.Client) error {
				n, err := findNode(ctx, c, args[0])
				switch {
				case err != nil:
					return err
				case !n.GetUp():
					return fmt.Errorf("%w: node %q is down", block.ErrUnavailable, n.GetName())
				case n.GetOutdated() > 0:
					return fmt.Errorf("%w: node %q lacks newer writes of %d copies; %s", block.ErrUnavailable, n.GetName(), n.GetOutdated(), resyncOutlook(ctx, c, n.GetName()))
				}
				return a.print(viewNode(n), func(t *table) { t.line("node " + n.GetName() + " is ready") })
			})
		}),
	}
}

// resyncOutlook says whether waiting will bring the outdated replicas of a node in sync.
func resyncOutlook(ctx context.Context, c metapb.MetadataClient, node string) string {
	r, _ := c.ListDisks(ctx, &metapb.ListDisksRequest{}) // without an answer the general advice applies
	for _, d := range r.GetDisks() {
		if d.GetNode() == node && d.GetState() != metapb.Disk_ONLINE {
			return fmt.Sprintf("its disk at %s is in state %q, which can keep them from resyncing: see `gabion status`", d.GetPath(), diskStates[d.GetState()])
		}
	}
	return "they resync automatically while an in-sync replica is reachable: `gabion status` shows progress and obstacles"
}

func findNode(ctx context.Context, c *client.Client, name string) (*metapb.Node, error) {
	r, err := c.ListNodes(ctx, &metapb.ListNodesRequest{})
	if err != nil {
		return nil, err
	}
	for _, n := range r.GetNodes() {
		if n.GetName() == name {
			return n, nil
		}
	}
	return nil, fmt.Errorf("%w: no node is called %.60q: see `gabion node list`", block.ErrNotFound, name)
}

func (a *app) nodeRemoveCommand() *cobra.Command {
	return &cobra.Command{
		Use: "remove NAME", Aliases: []string{"rm"}, Short: "Take out a node that will not come back",
		Long: `Take a node that will not come back out of the cluster. Its server must be down,
which counts after ten seconds of silence, and its disks must hold no part of a
volume: ` + "`gabion node drain`" + ` moves what they hold, also while it is down. If it had a vote in the metadata service, another server gets one.
Afterwards its name is free: a server with another data directory can have it.`,
		Args: nodeArgument,
		RunE: a.act(func(ctx context.Context, args []string) error {
			return a.ask(ctx, func(ctx context.Context, c *client.Client) error {
				n, err := findNode(ctx, c, args[0])
				if err != nil {
					return err
				}
				if _, err := c.RemoveNode(ctx, &metapb.RemoveNodeRequest{Name: args[0]}); err != nil {
					return err
				}
				return a.print(viewNode(n), func(t *table) { t.line("node " + args[0] + " is removed") })
			})
		}),
	}
}

func nodeArgument(cmd *cobra.Command, args []string) error {
	if len(args) != 1 {
		return fmt.Errorf("name one node: %s NAME", cmd.CommandPath())
	}
	return nil
}

func upOrDown(up bool) string {
	if up {
		return "up"
	}
	return "down"
}

func (a *app) diskCommand() *cobra.Command {
	return group("disk", "List and drain the disks of the cluster", a.diskDrainCommand(), &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List disks by node and path", Args: cobra.NoArgs,
		RunE: a.act(func(ctx context.Context, _ []string) error {
			return a.ask(ctx, func(ctx context.Context, c *client.Client) error {
				r, err := c.ListDisks(ctx, &metapb.ListDisksRequest{})
				if err != nil {
					return err
				}
				views := viewAll(viewDisk, r.GetDisks())
				slices.SortFunc(views, func(a, b diskView) int { return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Path, b.Path)) })
				return a.print(views, func(t *table) {
					t.row("NODE", "PATH", "STATE", "CAPACITY", "AVAILABLE", "MODE", "ID", "LEAVING", "LEFT", "PROBLEM")
					for _, d := range views {
						leaving, left := shown(d.Drained, d.Lost, d.Left)
						t.row(d.Node, d.Path, d.State, block.FormatSize(d.Capacity), block.FormatSize(d.Available), d.IOMode, d.ID, leaving, left, d.Problem)
					}
				})
			})
		}),
	})
}

type statusView struct {
	ClusterID       string          `json:"cluster_id"`
	Healthy         bool            `json:"healthy"`
	Conditions      []conditionView `json:"conditions"`
	Leader          string          `json:"leader"`
	Term            uint64          `json:"term"`
	AppliedIndex    uint64          `json:"applied_index"`
	Voters          []string        `json:"voters"`
	FeatureLevel    uint32          `json:"feature_level"`
	ExtentSize      int64           `json:"extent_size"`
	Endurance       string          `json:"endurance"` // which losses the metadata service survives
	Nodes           int64           `json:"nodes"`
	WithoutDisks    int64           `json:"nodes_without_disks"`
	NodesUp         int64           `json:"nodes_up"`
	Disks           int64           `json:"disks"`
	DisksOnline     int64           `json:"disks_online"`
	Volumes         int64           `json:"volumes"`
	Snapshots       int64           `json:"snapshots"` // not among the volumes
	Attachments     int64           `json:"attachments"`
	Capacity        int64           `json:"capacity"`
	Used            int64           `json:"used"`
	ProvisionedSize int64           `json:"provisioned"`
}

func (a *app) statusCommand() *cobra.Command {
	return &cobra.Command{
		Use: "status", Short: "Say how the cluster is, and what to do about it", Args: cobra.NoArgs,
		RunE: a.act(func(ctx context.Context, _ []string) error {
			return a.ask(ctx, func(ctx context.Context, c *client.Client) error {
				s, err := readStatus(ctx, c)
				if err != nil {
					return err
				}
				return a.print(s, func(t *table) { showStatus(t, s) })
			})
		}),
	}
}

func readStatus(ctx context.Context, c *client.Client) (statusView, error) {
	r, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return statusView{}, err
	}
	s := statusView{
		ClusterID: r.GetClusterId(), Healthy: len(r.GetConditions()) == 0, Conditions: viewAll(viewCondition, r.GetConditions()),
		Leader: r.GetLeader(), Term: r.GetTerm(), AppliedIndex: r.GetAppliedIndex(), Voters: append([]string{}, r.GetVoters()...),
		Endurance: r.GetEndurance(), WithoutDisks: r.GetNodesWithoutDisks(),
		FeatureLevel: r.GetFeatureLevel(), ExtentSize: r.GetExtentSize(),
		Nodes: r.GetNodes(), NodesUp: r.GetNodesUp(), Disks: r.GetDisks(), DisksOnline: r.GetDisksOnline(),
		Volumes: r.GetVolumes(), Snapshots: r.GetSnapshots(), Attachments: r.GetAttachments(),
		Capacity: r.GetCapacity(), Used: r.GetUsed(), ProvisionedSize: r.GetProvisioned(),
	}
	return s, nil
}

func showStatus(t *table, s statusView) {
	switch len(s.Conditions) {
	case 0:
		t.line("All is well.")
	case 1:
		t.line("One thing needs attention:")
	default:
		t.line(fmt.Sprintf("%d things need attention:", len(s.Conditions)))
	}
	for _, c := range s.Conditions {
		t.line(fmt.Sprintf("  %s: %s: %s %s", strings.ToUpper(c.Severity), object(c.Object), period(c.Problem), period(c.Remedy)))
	}
	t.line("")
	t.row("cluster", s.ClusterID)
	t.row("leader", fmt.Sprintf("%s (term %d, applied %d)", cmp.Or(s.Leader, "none"), s.Term, s.AppliedIndex))
	t.row("voters", strings.Join(s.Voters, ", "))
	if s.Endurance != "" {
		t.row("metadata", s.Endurance)
	}
	nodes := fmt.Sprintf("%d of %d up", s.NodesUp, s.Nodes)
	if s.WithoutDisks > 0 {
		nodes += fmt.Sprintf(", %d without disks", s.WithoutDisks)
	}
	t.row("nodes", nodes)
	t.row("disks", fmt.Sprintf("%d of %d online", s.DisksOnline, s.Disks))
	t.row("space", fmt.Sprintf("%s free of %s", block.FormatSize(s.Capacity-s.Used), block.FormatSize(s.Capacity)))
	t.row("volumes", fmt.Sprintf("%d of %s in all, %d attached", s.Volumes, block.FormatSize(s.ProvisionedSize), s.Attachments))
	if s.Snapshots > 0 {
		t.row("snapshots", strconv.FormatInt(s.Snapshots, 10))
	}
}

// object is what a condition is about, such as "volume NAME".
func object(s string) string {
	kind, name, named := strings.Cut(s, " ")
	if !named {
		return s
	}
	return kind + " " + quoted(name)
}

// period makes a sentence of s.
func period(s string) string {
	if s == "" || strings.HasSuffix(s, ".") {
		return s
	}
	return s + "."
}

func (a *app) eventsCommand() *cobra.Command {
	var follow bool
	var after uint64
	cmd := &cobra.Command{
		Use:   "events",
		Short: "Show what happened in the cluster, oldest first",
		Long: `Show what happened in the cluster, oldest first: the newest thousand events.
With -o json each event is one line. A follower that lost its server goes on
where it was when it finds another.`,
		Example: "  gabion events --follow --after 1234",
		Args:    cobra.NoArgs,
		RunE: a.act(func(ctx context.Context, _ []string) error {
			if follow {
				a.timeout = 0
			}
			return a.ask(ctx, func(ctx context.Context, c *client.Client) error {
				show := a.eventPrinter()
				if !follow {
					past := watcher{client: c, after: after, handle: show}
					return past.stream(ctx, false)
				}
				err := watch(ctx, c, after, show)
				if ctx.Err() != nil {
					return nil // how a person ends a follower
				}
				return err
			})
		}),
	}
	f := cmd.Flags()
	f.BoolVarP(&follow, "follow", "f", false, "keep printing what happens")
	f.Uint64Var(&after, "after", 0, "only events with a higher `INDEX`; 0: all that are kept")
	return cmd
}

// eventPrinter prints each event when it comes. So the columns of its table start with usual widths, and only grow.
func (a *app) eventPrinter() func(*metapb.Event) error {
	if a.output == "json" {
		return func(e *metapb.Event) error { return writeJSON(a.out, viewEvent(e), "") }
	}
	widths := []int{len("INDEX"), len(time.DateTime), len("VolumeResizeRequested"), len("VOLUME"), len("NODE")}
	row := func(message string, cells ...string) error {
		var line strings.Builder
		for i, c := range cells {
			c = cmp.Or(c, "-")
			widths[i] = max(widths[i], utf8.RuneCountInString(c))
			fmt.Fprintf(&line, "%-*s  ", widths[i], c)
		}
		_, err := fmt.Fprintln(a.out, line.String()+message)
		return err
	}
	headed := false
	return func(e *metapb.Event) error {
		if !headed {
			if err := row("MESSAGE", "INDEX", "TIME", "TYPE", "VOLUME", "NODE"); err != nil {
				return err
			}
			headed = true
		}
		v := viewEvent(e)
		volume := v.VolumeID
		if v.VolumeName != "" {
			volume = quoted(v.VolumeName)
		}
		if !strings.Contains(v.Message, v.DiskID) {
			v.Message += " (disk " + v.DiskID + ")"
		}
		return row(v.Message, strconv.FormatUint(v.Index, 10), v.Time.Local().Format(time.DateTime), v.Type, volume, v.Node)
	}
}
