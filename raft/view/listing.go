package view

import (
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// ListedVolume is a volume in `gabion volume list`. Its primary and attachments have the same JSON
// paths as in Details.
type ListedVolume struct {
	Volume
	Health  string         `json:"health"`
	InSync  uint32         `json:"replicas_in_sync"` // and reachable, in its least protected extent group
	Primary *ListedPrimary `json:"primary,omitempty"`
	DiskIDs []string       `json:"disk_ids,omitempty"` // of its replicas

	Slow bool `json:"slow,omitempty"` // a request waits long, whatever the health

	Attachments []Attachment `json:"attachments"`
}

func (v *ListedVolume) setHealth(h *metapb.VolumeHealth) {
	v.Health, v.InSync, v.DiskIDs = HealthOf(h), h.GetReplicas(), h.GetDiskIds()
	v.Restorability = RestorabilityOf(h.GetRestorability())
	if v.Slow = h.GetSlow(); h.GetPrimary() != "" {
		v.Primary = &ListedPrimary{h.GetPrimary()}
	}
}

// PrimaryNode returns "" if the listing names no primary.
func (v *ListedVolume) PrimaryNode() string {
	if v.Primary == nil {
		return ""
	}
	return v.Primary.Node
}

// Consumers returns the nodes that the volume is attached to.
func (v *ListedVolume) Consumers() []string {
	nodes := All(func(t Attachment) string { return t.Node }, v.Attachments)
	slices.Sort(nodes)
	return slices.Compact(nodes) // an exporter is also an NFS client
}

// HasReplicaOn reports whether any of the disks has a replica.
func (v *ListedVolume) HasReplicaOn(disks ...*metapb.Disk) bool {
	return slices.ContainsFunc(disks, func(d *metapb.Disk) bool { return slices.Contains(v.DiskIDs, d.GetId()) })
}

// ListedPrimary names the node of a primary.
type ListedPrimary struct {
	Node string `json:"node"`
}

// Healthy is the health of a volume whose replicas are all in sync.
const Healthy = "healthy"

// Slow is the health of a volume that would be healthy, but has a request that waits long.
const Slow = "slow"

// HealthNames is in order of severity.
var HealthNames = []string{Healthy, Slow, "resyncing", "degraded", "damaged", "blocked"}

// HealthOf returns one of HealthNames.
func HealthOf(h *metapb.VolumeHealth) string {
	if h.GetSlow() && h.GetState() == metapb.VolumeHealth_HEALTHY {
		return Slow
	}
	return strings.ToLower(h.GetState().String())
}

// ListingOf converts one page of a listing.
func ListingOf(page *metapb.ListVolumesResponse) []ListedVolume {
	attached := map[string][]*metapb.Attachment{}
	for _, t := range page.GetAttachments() {
		attached[t.GetVolumeId()] = append(attached[t.GetVolumeId()], t)
	}
	volumes := make([]ListedVolume, len(page.GetVolumes()))
	for i, v := range page.GetVolumes() {
		volumes[i] = ListedVolume{Volume: VolumeOf(v), Attachments: All(AttachmentOf, attached[v.GetId()])}
		if health := page.GetHealth(); i < len(health) {
			volumes[i].setHealth(health[i])
		}
	}
	return volumes
}

// Group is a group snapshot as -o json shows it.
type Group struct {
	ID        string    `json:"id"`
	Name      string    `json:"name"`
	TakenAt   time.Time `json:"taken_at,omitzero"`
	Pending   bool      `json:"pending,omitempty"`
	Flushed   bool      `json:"flushed"`           // all of its snapshots are
	Omitted   []string  `json:"omitted,omitempty"` // the volumes that a partial group lacks
	Snapshots []Volume  `json:"snapshots"`
}

// GroupOf converts the members of a group snapshot, of which there is at least one.
func GroupOf(members []*metapb.Volume) Group {
	from := members[0].GetSource()
	g := Group{ID: from.GetGroup().GetId(), Name: from.GetGroup().GetName(), Pending: from.GetPending(), Snapshots: All(VolumeOf, members)}
	g.Omitted = from.GetGroup().GetOmitted()
	if !g.Pending {
		g.TakenAt = Time(from.GetTakenAt())
	}
	g.Flushed = !slices.ContainsFunc(g.Snapshots, func(s Volume) bool { return !s.Source.Flushed })
	return g
}
