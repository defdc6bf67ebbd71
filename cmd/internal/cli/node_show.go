package cli

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	nodeEvents  = 10 // lines of history in `gabion node show`
	namedInline = 5  // volumes that it names, of those that it counts
)

type (
	// nodeDetails is the JSON of `gabion node show`.
	nodeDetails struct {
		nodeView
		Disks      []diskView       `json:"disks"`
		Volumes    *nodeVolumes     `json:"volumes,omitempty"` // absent: the leader runs an older release
		Causes     []causeView      `json:"causes"`            // of the node and its disks, like the conditions
		Conditions []conditionView  `json:"conditions"`
		Events     []eventGroupView `json:"events"`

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

func (a *app) nodeShowCommand() *cobra.Command {
	return &cobra.Command{
		Use: "show NAME", Short: "Show a node with its disks, volumes, problems and recent events", Args: nodeArgument,
		Long: `Show a node with its disks, volumes, problems and recent events. The counts omit
snapshots. For the whole lists, use "gabion volume list --node NAME" and
"gabion events --node NAME".`,
		Example: "  gabion node show n1",
		RunE: a.clientAction(func(ctx context.Context, c *client.Client, args []string) error {
			d, err := readNode(ctx, c, args[0])
			if err != nil {
				return err
			}
			if d.Volumes == nil {
				a.notice(errNoHealth.Error())
			}
			diskName := diskNamer(ctx, c)
			if err := a.print(d, func(t *table) { d.show(t, diskName) }); err != nil || a.wantsJSON() {
				return err
			}
			return a.newEventPrinter(diskName).print(d.events...)
		}),
	}
}

func readNode(ctx context.Context, c *client.Client, name string) (*nodeDetails, error) {
	n, disks, err := findNodeAndDisks(ctx, c, name)
	if err != nil {
		return nil, err
	}
	volumes, err := listVolumes(ctx, c)
	if err != nil {
		return nil, err
	}
	status, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return nil, err
	}
	history, err := apiclient.ListEvents(ctx, c, &metapb.ListEventsRequest{Node: name, MaxEntries: nodeEvents})
	if err != nil {
		return nil, err
	}
	own := append(viewAll(func(d *metapb.Disk) object { return diskObject(d.GetId()) }, disks), nodeObject(name))
	d := &nodeDetails{
		nodeView: viewNode(n), Disks: viewAll(viewDisk, disks), disks: disks,
		Causes:     slices.DeleteFunc(viewAll(viewCause, status.GetCauses()), func(c causeView) bool { return !slices.Contains(own, c.Object) }),
		Conditions: slices.DeleteFunc(viewAll(viewCondition, status.GetConditions()), func(c conditionView) bool { return !slices.Contains(own, c.Object) }),
		Events:     viewAll(viewEventGroup, history.GetGroups()), events: history.GetGroups(),
	}
	d.addDrainState(disks)
	if !lacksHealth(volumes) {
		d.Volumes = volumesOfNode(name, disks, volumes)
	}
	return d, nil
}

func volumesOfNode(node string, disks []*metapb.Disk, all []listedVolume) *nodeVolumes {
	n := &nodeVolumes{Primaries: []string{}, Replicas: []string{}, Unhealthy: []string{}, ByDisk: map[string]int{}}
	for _, v := range all {
		primary, replica := v.primary() == node, v.hasReplicaOn(disks...)
		if primary {
			n.Primaries = append(n.Primaries, v.Name)
		}
		if replica {
			n.Replicas = append(n.Replicas, v.Name)
		}
		if (primary || replica) && v.Health != healthy {
			n.Unhealthy = append(n.Unhealthy, v.Name)
		}
		for _, d := range disks {
			if v.hasReplicaOn(d) {
				n.ByDisk[d.GetId()]++
			}
		}
	}
	return n
}

// show writes all but the events.
func (d *nodeDetails) show(t *table, diskName func(string) string) {
	t.row("name", d.Name)
	t.row("state", d.describeState())
	t.row("rack", d.Rack)
	t.row("role", d.Role)
	t.row("version", strings.TrimPrefix(fmt.Sprintf("%s, feature level %d", d.Version, d.FeatureLevel), ", "))
	t.row("metadata address", d.MetadataAddress)
	t.row("raft address", d.RaftAddress)
	t.row("replica address", d.ReplicaAddress)
	t.row("NBD address", d.NBDAddress)
	t.row("NBD socket", d.NBDSocket)
	if v := d.Volumes; v != nil {
		t.row("primary of", describeVolumes(v.Primaries))
		t.row("replicas of", describeVolumes(v.Replicas))
		t.row("unhealthy", describeVolumes(v.Unhealthy))
	}
	if d.Outdated > 0 {
		t.row("stale replicas", strconv.FormatInt(d.Outdated, 10))
	}
	if len(d.Causes)+len(d.Conditions) > 0 {
		t.line("")
		d.showProblems(t, diskName)
	}
	if len(d.Disks) > 0 {
		t.line("")
		d.showDisks(t)
	}
	if len(d.Events) > 0 {
		t.line("")
	}
}

// showProblems falls back on the conditions of an object without a cause of its own. Its cause may
// be that of a whole rack, or the leader may run an older release.
func (d *nodeDetails) showProblems(t *table, diskName func(string) string) {
	rest := slices.Clone(d.Conditions)
	for _, cause := range d.Causes {
		showCause(t, cause, true, diskName)
		rest = slices.DeleteFunc(rest, func(c conditionView) bool { return c.Object == cause.Object })
	}
	showConditionLines(t, rest, diskName)
}

func (d *nodeDetails) describeState() string {
	state := choose(d.Up, "up", "down") + choose(d.Cordoned, ", cordoned", "")
	if leaving, _ := d.drainColumns(d.disks); leaving != "" {
		state += fmt.Sprintf(", %s (%s left)", choose(leaving == partlyLeaving, "partly leaving", leaving), count(d.Left, "extent group"))
	}
	return state + choose(d.SeenAt.IsZero(), "", ", seen "+age(d.SeenAt)+" ago")
}

func (d *nodeDetails) showDisks(t *table) {
	t.row("DISK", "STATE", "TYPE", "CAPACITY", "AVAILABLE", "FULL", "REPLICAS", "LEAVING", "DAMAGE", "ID")
	for _, disk := range d.Disks {
		var full, replicas string
		if disk.Capacity > 0 {
			full = fmt.Sprintf("%.0f%%", 100*float64(disk.Capacity-disk.Available)/float64(disk.Capacity))
		}
		if d.Volumes != nil {
			replicas = strconv.Itoa(d.Volumes.ByDisk[disk.ID])
		}
		leaving, _ := drainColumns(disk.Drained, disk.Lost, disk.Left)
		t.row(text.Quote(disk.Path), choose(d.Up, disk.State, "unreachable"), disk.Type, block.FormatSize(disk.Capacity), block.FormatSize(disk.Available), full, replicas, leaving, disk.damage(), disk.ID)
	}
}

// describeVolumes counts volumes and names the first few, such as "7 volumes: a, b, c, d, e, ...".
func describeVolumes(names []string) string {
	if len(names) == 0 {
		return ""
	}
	first := viewAll(text.Quote, names[:min(len(names), namedInline)])
	return count(int64(len(names)), "volume") + ": " + strings.Join(first, ", ") + choose(len(names) > namedInline, ", ...", "")
}
