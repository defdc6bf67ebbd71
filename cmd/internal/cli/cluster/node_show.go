package cluster

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/cli/monitor"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

const (
	nodeEvents  = 10 // lines of history in `gabion node show`
	namedInline = 5  // volumes that it names, of those that it counts
)

type (
	// nodeDetails is the JSON of `gabion node show`.
	nodeDetails struct {
		nodeView
		Disks      []diskView        `json:"disks"`
		Volumes    nodeVolumes       `json:"volumes"`
		Causes     []view.Cause      `json:"causes"` // of the node and its disks, like the conditions
		Conditions []view.Condition  `json:"conditions"`
		Events     []view.EventGroup `json:"events"`

		disks  []*metapb.Disk
		events []*metapb.EventGroup
	}
	// nodeVolumes names the volumes that depend on a node. It omits snapshots.
	nodeVolumes struct {
		Primaries []string       `json:"primaries"`
		Replicas  []string       `json:"replicas"`
		Unhealthy []string       `json:"unhealthy"`        // of both lists, whichever node is at fault
		ByDisk    map[string]int `json:"replicas_by_disk"` // by disk id
	}
)

func nodeShowCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use: "show NAME", Short: "Show a node with its disks, volumes, problems and recent events", Args: nodeArgument,
		Long: `Show a node with its disks, volumes, problems and recent events. The counts omit
snapshots. For the whole lists, use "gabion volume list --node NAME" and
"gabion events --node NAME".`,
		Example: "  gabion node show n1",
		RunE: a.ClientAction(func(ctx context.Context, c *client.Client, args []string) error {
			d, err := readNode(ctx, c, args[0])
			if err != nil {
				return err
			}
			diskName := app.DiskNamer(ctx, c)
			if err := a.Print(d, func(t *app.Table) { d.show(t, diskName) }); err != nil || a.WantsJSON() {
				return err
			}
			return monitor.PrintEvents(a, d.events, diskName)
		}),
	}
}

func readNode(ctx context.Context, c *client.Client, name string) (*nodeDetails, error) {
	n, disks, err := app.FindNodeAndDisks(ctx, c, name)
	if err != nil {
		return nil, err
	}
	volumes, err := app.ListVolumes(ctx, c)
	if err != nil {
		return nil, err
	}
	status, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return nil, err
	}
	history, err := c.ListEvents(ctx, &metapb.ListEventsRequest{Node: name, MaxEntries: nodeEvents})
	if err != nil {
		return nil, err
	}
	own := append(view.All(func(d *metapb.Disk) view.Object { return view.DiskObject(d.GetId()) }, disks), view.NodeObject(name))
	d := &nodeDetails{
		nodeView: viewNode(n), Disks: view.All(viewDisk, disks), disks: disks, Volumes: volumesOfNode(name, disks, volumes),
		Causes:     slices.DeleteFunc(view.All(view.CauseOf, status.GetCauses()), func(c view.Cause) bool { return !slices.Contains(own, c.Object) }),
		Conditions: slices.DeleteFunc(view.All(view.ConditionOf, status.GetConditions()), func(c view.Condition) bool { return !slices.Contains(own, c.Object) }),
		Events:     view.All(view.EventGroupOf, history.GetGroups()), events: history.GetGroups(),
	}
	d.addDrainState(disks)
	return d, nil
}

func volumesOfNode(node string, disks []*metapb.Disk, all []view.ListedVolume) nodeVolumes {
	n := nodeVolumes{Primaries: []string{}, Replicas: []string{}, Unhealthy: []string{}, ByDisk: map[string]int{}}
	for _, v := range all {
		primary, replica := v.PrimaryNode() == node, v.HasReplicaOn(disks...)
		if primary {
			n.Primaries = append(n.Primaries, v.Name)
		}
		if replica {
			n.Replicas = append(n.Replicas, v.Name)
		}
		if (primary || replica) && v.Health != view.Healthy {
			n.Unhealthy = append(n.Unhealthy, v.Name)
		}
		for _, d := range disks {
			if v.HasReplicaOn(d) {
				n.ByDisk[d.GetId()]++
			}
		}
	}
	return n
}

// show writes all but the events.
func (d *nodeDetails) show(t *app.Table, diskName func(string) string) {
	t.Row("name", d.Name)
	t.Row("state", d.describeState())
	t.Row("rack", d.Rack)
	t.Row("role", d.Role)
	t.Row("version", strings.TrimPrefix(fmt.Sprintf("%s, feature level %d", d.Version, d.FeatureLevel), ", "))
	t.Row("metadata address", d.MetadataAddress)
	t.Row("raft address", d.RaftAddress)
	t.Row("replica address", d.ReplicaAddress)
	t.Row("NBD address", d.NBDAddress)
	t.Row("NBD socket", d.NBDSocket)
	t.Row("primary of", describeVolumes(d.Volumes.Primaries))
	t.Row("replicas of", describeVolumes(d.Volumes.Replicas))
	t.Row("unhealthy", describeVolumes(d.Volumes.Unhealthy))
	if d.Outdated > 0 {
		t.Row("stale replicas", strconv.FormatInt(d.Outdated, 10))
	}
	if len(d.Causes)+len(d.Conditions) > 0 {
		t.Line("")
		d.showProblems(t, diskName)
	}
	if len(d.Disks) > 0 {
		t.Line("")
		d.showDisks(t)
	}
	if len(d.Events) > 0 {
		t.Line("")
	}
}

// showProblems falls back on the conditions of an object without a cause of its own. Its cause may
// be that of a whole rack.
func (d *nodeDetails) showProblems(t *app.Table, diskName func(string) string) {
	rest := slices.Clone(d.Conditions)
	for _, cause := range d.Causes {
		monitor.ShowCause(t, cause, true, diskName)
		rest = slices.DeleteFunc(rest, func(c view.Condition) bool { return c.Object == cause.Object })
	}
	monitor.ShowConditionLines(t, rest, diskName)
}

func (d *nodeDetails) describeState() string {
	state := app.Choose(d.Up, "up", "down") + app.Choose(d.Cordoned, ", cordoned", "")
	if !d.MaintenanceUntil.IsZero() {
		state += ", in maintenance until " + d.MaintenanceUntil.Format(time.RFC3339)
	}
	if leaving, _ := d.drainColumns(d.disks); leaving != "" {
		state += fmt.Sprintf(", %s (%s left)", app.Choose(leaving == partlyLeaving, "partly leaving", leaving), text.Count(d.Left, "extent group"))
	}
	return state + app.Choose(d.SeenAt.IsZero(), "", ", seen "+app.Age(d.SeenAt)+" ago")
}

func (d *nodeDetails) showDisks(t *app.Table) {
	t.Row("DISK", "STATE", "TYPE", "CAPACITY", "AVAILABLE", "FULL", "REPLICAS", "LEAVING", "DAMAGE", "ID", "DEVICE", "SERIAL")
	for _, disk := range d.Disks {
		var full string
		if disk.Capacity > 0 {
			full = fmt.Sprintf("%.0f%%", 100*float64(disk.Capacity-disk.Available)/float64(disk.Capacity))
		}
		leaving, _ := drainColumns(disk.Drained, disk.Lost, disk.Left)
		t.Row(text.Quote(disk.Path), app.Choose(d.Up, disk.State, "unreachable"), disk.Type, block.FormatSize(disk.Capacity), block.FormatSize(disk.Available),
			full, strconv.Itoa(d.Volumes.ByDisk[disk.ID]), leaving, disk.damage(), disk.ID, disk.Device, disk.Serial)
	}
}

// describeVolumes counts volumes and names the first few, such as "7 volumes: a, b, c, d, e, ...".
func describeVolumes(names []string) string {
	if len(names) == 0 {
		return ""
	}
	first := view.All(text.Quote, names[:min(len(names), namedInline)])
	return text.Count(len(names), "volume") + ": " + strings.Join(first, ", ") + app.Choose(len(names) > namedInline, ", ...", "")
}
