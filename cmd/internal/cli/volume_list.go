package cli

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const volumeListHelp = `List volumes by name. PATTERN selects whole names with the shell's *, ? and [...].
A volume is listed if it passes all filters. HEALTH is one of:

  healthy    all replicas are in sync
  resyncing  a replica is catching up or being rebuilt
  degraded   a replica is missing, and nothing is replacing it yet
  damaged    some blocks are lost or conflict; the others are served
  blocked    I/O cannot proceed`

const usageHelp = `USED is the disk space of all replicas, including blocks that snapshots or clones
share. EXCLUSIVE is the part that nothing else shares, which deletion would free;
it is "-" until every replica has been measured. Both lag behind recent writes.`

// listedVolume is a volume in `gabion volume list`. Its primary and attachments have the same JSON
// paths as in volumeDetails.
type listedVolume struct {
	volumeView
	// The next four fields are absent if the leader runs an older release.
	Health  string         `json:"health,omitempty"`
	InSync  *uint32        `json:"replicas_in_sync,omitempty"` // and reachable, in its least protected extent group
	Primary *listedPrimary `json:"primary,omitempty"`
	DiskIDs []string       `json:"disk_ids,omitempty"` // of its replicas

	Attachments []attachmentView `json:"attachments"`
}

type listedPrimary struct {
	Node string `json:"node"`
}

const healthy = "healthy"

// healthNames is in order of severity.
var healthNames = []string{healthy, "resyncing", "degraded", "damaged", "blocked"}

// errNoHealth explains a listedVolume without Health.
var errNoHealth = fmt.Errorf("%w: the leader runs an older release, which lists no health, primaries or replicas: upgrade all servers", block.ErrUnsupported)

func lacksHealth(volumes []listedVolume) bool {
	return slices.ContainsFunc(volumes, func(v listedVolume) bool { return v.Health == "" })
}

func (a *app) volumeListCommand() *cobra.Command {
	var filter volumeFilter
	cmd := &cobra.Command{
		Use: "list [PATTERN]", Aliases: []string{"ls"}, Short: "List volumes with their health, primary and consumers",
		Long:    volumeListHelp + "\n\n" + usageHelp,
		Example: "  gabion volume list --health unhealthy\n  gabion volume list 'db-*' --node n2\n  gabion volume list --claim shop/orders",
		Args:    filter.patternArgument, ValidArgsFunction: a.completeVolume,
		RunE: a.clientAction(func(ctx context.Context, c *client.Client, _ []string) error {
			if err := filter.resolve(ctx, c); err != nil {
				return err
			}
			volumes, err := listVolumes(ctx, c)
			if err != nil {
				return err
			}
			if lacksHealth(volumes) {
				if filter.needsHealth() {
					return errNoHealth
				}
				a.notice(errNoHealth.Error())
			}
			volumes = slices.DeleteFunc(volumes, func(v listedVolume) bool { return !filter.passes(&v) })
			return a.print(volumes, func(t *table) { showVolumeList(t, volumes) })
		}),
	}
	a.addVolumeFilter(cmd, &filter)
	return cmd
}

// listVolumes returns all volumes, with one call per page. The result is not nil.
func listVolumes(ctx context.Context, c metapb.MetadataClient) ([]listedVolume, error) {
	volumes, in := []listedVolume{}, &metapb.ListVolumesRequest{Health: true}
	for {
		page, err := c.ListVolumes(ctx, in)
		if err != nil {
			return nil, err
		}
		volumes = append(volumes, viewPage(page)...)
		if in.StartingToken = page.GetNextToken(); in.GetStartingToken() == "" {
			return volumes, nil
		}
	}
}

func viewPage(page *metapb.ListVolumesResponse) []listedVolume {
	attached := map[string][]*metapb.Attachment{}
	for _, t := range page.GetAttachments() {
		attached[t.GetVolumeId()] = append(attached[t.GetVolumeId()], t)
	}
	volumes := make([]listedVolume, len(page.GetVolumes()))
	for i, v := range page.GetVolumes() {
		volumes[i] = listedVolume{volumeView: viewVolume(v), Attachments: viewAll(viewAttachment, attached[v.GetId()])}
		if health := page.GetHealth(); i < len(health) {
			volumes[i].setHealth(health[i])
		}
	}
	return volumes
}

func (v *listedVolume) setHealth(h *metapb.VolumeHealth) {
	v.Health, v.InSync, v.DiskIDs = strings.ToLower(h.GetState().String()), &h.Replicas, h.GetDiskIds()
	if h.GetPrimary() != "" {
		v.Primary = &listedPrimary{h.GetPrimary()}
	}
}

func (v *listedVolume) primary() string {
	if v.Primary == nil {
		return ""
	}
	return v.Primary.Node
}

func (v *listedVolume) consumers() []string {
	return viewAll(func(t attachmentView) string { return t.Node }, v.Attachments)
}

func (v *listedVolume) hasReplicaOn(disks ...*metapb.Disk) bool {
	return slices.ContainsFunc(disks, func(d *metapb.Disk) bool { return slices.Contains(v.DiskIDs, d.GetId()) })
}

func showVolumeList(t *table, volumes []listedVolume) {
	t.row("NAME", "SIZE", "USED", "REPLICAS", "HEALTH", "PRIMARY", "CONSUMER", "CLAIM", "SPREAD", "ACCESS", "DURABILITY", "TYPE", "EXCLUSIVE", "AGE", "ID")
	for _, v := range volumes {
		wanted := cmp.Or(v.WantedPolicy, &v.policyView)
		t.row(text.Quote(v.Name), v.Load.sizeCell(v.Size), block.FormatSize(v.Used), converging(v.Replicas, wanted.Replicas),
			v.Health, v.primary(), consumerCell(v.consumers()), v.Claim.text(), v.Spread, v.Access,
			converging(v.Durability, wanted.Durability), cmp.Or(v.Type, metapb.AnyDiskType), measuredSize(v.Exclusive), age(v.CreatedAt), v.ID)
	}
}

// consumerCell names at most two consumers, so that one shared volume does not widen the table.
func consumerCell(nodes []string) string {
	const named = 2
	cell := strings.Join(viewAll(text.Quote, nodes[:min(len(nodes), named)]), ",")
	if len(nodes) > named {
		cell += fmt.Sprintf(",+%d", len(nodes)-named)
	}
	return cell
}
