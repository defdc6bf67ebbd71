package web

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// listingPage is how many volumes one call asks for.
const listingPage = 2000

// healthOrder lists the states of a volume, the worst first.
var healthOrder = []string{"blocked", "damaged", "degraded", "resyncing", "slow", "healthy"}

type volumeRow struct {
	ID        string   `json:"id"`
	Name      string   `json:"name"`
	Health    string   `json:"health"`
	InSync    uint32   `json:"in_sync"` // reachable replicas
	Replicas  uint32   `json:"replicas"`
	Size      int64    `json:"size"`
	Used      int64    `json:"used"`
	Primary   string   `json:"primary"`
	Consumers []string `json:"consumers"`
	Claim     string   `json:"claim"`

	Standby       *view.Standby       `json:"standby,omitempty"` // until its promotion
	Share         *shareView          `json:"share,omitempty"`
	ScheduleGroup string              `json:"schedule_group,omitempty"`
	Restorability *view.Restorability `json:"restorability,omitempty"`
	BackupsFail   bool                `json:"backups_fail,omitempty"` // Health is only about the replicas

	lastBackup int64
	disks      []string // the ids of those with a replica
	text       string   // see searchable
}

type volumesView struct {
	pageView[*volumeRow]
	Counts map[string]int `json:"counts"` // by health, of all volumes that match the rest of the query
}

// readVolumes returns all volumes, by name.
func (s *site) readVolumes(ctx context.Context) (rows []*volumeRow, err error) {
	err = apiclient.VolumePages(ctx, s.Cluster, &metapb.ListVolumesRequest{MaxEntries: listingPage, Health: true}, func(page *metapb.ListVolumesResponse) {
		attached := map[string][]*metapb.Attachment{}
		for _, a := range page.GetAttachments() {
			attached[a.GetVolumeId()] = append(attached[a.GetVolumeId()], a)
		}
		health := map[string]*metapb.VolumeHealth{}
		for _, h := range page.GetHealth() {
			health[h.GetVolumeId()] = h
		}
		for _, v := range page.GetVolumes() {
			rows = append(rows, viewRow(v, health[v.GetId()], attached[v.GetId()]))
		}
	})
	if err != nil {
		return nil, err
	}
	servers := s.servers.get().value()
	for _, row := range rows {
		for _, disk := range row.disks {
			row.text += "\n" + searchable(servers.diskName(disk))
		}
	}
	return rows, nil
}

func viewRow(v *metapb.Volume, health *metapb.VolumeHealth, attached []*metapb.Attachment) *volumeRow {
	row := &volumeRow{
		ID: v.GetId(), Name: v.GetName(), Health: word(health.GetState()), InSync: health.GetReplicas(), Replicas: v.Wanted().GetReplicas(),
		Size: v.GetPolicy().UsableSize(v.GetSize()), Used: v.GetUsed(), Primary: health.GetPrimary(), disks: health.GetDiskIds(),
		Consumers: view.All((*metapb.Attachment).GetNode, metapb.OnePerNode(attached)),
		Share:     viewShare(v, attached), ScheduleGroup: v.GetPolicy().GetScheduleGroup(),
	}
	if health.GetSlow() {
		row.Health = view.HealthOf(health)
	}
	if row.Claim = v.GetClaim().Text(); v.Standby() != nil {
		row.Standby = view.VolumeOf(v).Standby
	}
	restorability := health.GetRestorability()
	row.Restorability, row.lastBackup = view.RestorabilityOf(restorability), restorability.GetTakenAt()
	row.BackupsFail = v.GetSchedules().GetBackup().GetFailure() != nil || restorability.GetWanted() && restorability.GetProblem() != "" && row.Restorability.State != view.NoBackup
	row.text = searchable(row.Name, row.Claim, row.Primary, strings.Join(row.Consumers, " "), row.ScheduleGroup)
	if row.BackupsFail {
		row.text += "\nbackups fail" // as the row's tag says
	}
	return row
}

// columns has the ascending order of each column that can be sorted. A claim names its volume.
var columns = map[string]func(a, b *volumeRow) int{
	"name":     func(a, b *volumeRow) int { return cmp.Compare(cmp.Or(a.Claim, a.Name), cmp.Or(b.Claim, b.Name)) },
	"size":     func(a, b *volumeRow) int { return cmp.Compare(a.Size, b.Size) },
	"used":     func(a, b *volumeRow) int { return cmp.Compare(a.Used, b.Used) },
	"primary":  func(a, b *volumeRow) int { return cmp.Compare(a.Primary, b.Primary) },
	"claim":    func(a, b *volumeRow) int { return cmp.Compare(a.Claim, b.Claim) },
	"backup":   func(a, b *volumeRow) int { return cmp.Compare(a.lastBackup, b.lastBackup) },
	"consumer": func(a, b *volumeRow) int { return slices.Compare(a.Consumers, b.Consumers) },
	"health": func(a, b *volumeRow) int {
		return slices.Index(healthOrder, a.Health) - slices.Index(healthOrder, b.Health)
	},
}

// volumeQuery selects one page of volumes.
type volumeQuery struct {
	search
	health  string      // empty: any
	on      view.Object // a node, rack or disk that holds a replica; empty: any
	compare func(a, b *volumeRow) int
}

func parseVolumeQuery(query url.Values) (volumeQuery, error) {
	words, err := parseSearch(query)
	health, sort, order := query.Get("health"), cmp.Or(query.Get("sort"), "name"), cmp.Or(query.Get("order"), "asc")
	compare, on := columns[sort], view.Object(query.Get("on"))
	switch {
	case err != nil:
		return volumeQuery{}, err
	case health != "" && !slices.Contains(healthOrder, health):
		return volumeQuery{}, fmt.Errorf("%w: health %.20q: want one of %s", block.ErrInvalid, health, strings.Join(healthOrder, ", "))
	case compare == nil:
		return volumeQuery{}, fmt.Errorf("%w: sort %.20q: there is no such column", block.ErrInvalid, sort)
	case order == "desc":
		return volumeQuery{words, health, on, func(a, b *volumeRow) int { return compare(b, a) }}, nil
	case order != "asc":
		return volumeQuery{}, fmt.Errorf("%w: order %.20q: want asc or desc", block.ErrInvalid, order)
	}
	return volumeQuery{words, health, on, compare}, nil
}

func (q volumeQuery) apply(all []*volumeRow, servers serversView) volumesView {
	var rows []*volumeRow
	counts := map[string]int{}
	on := func(disk string) bool { return slices.Contains(servers.places[disk], q.on) }
	for _, row := range all {
		if !q.matches(row.text, row.ID) || q.on != "" && !slices.ContainsFunc(row.disks, on) {
			continue
		}
		counts[row.Health]++
		if q.health == "" || q.health == row.Health {
			rows = append(rows, row)
		}
	}
	slices.SortStableFunc(rows, q.compare)
	return volumesView{find(rows, q.page, func(*volumeRow) bool { return true }), counts}
}

func (s *site) serveVolumes(r *http.Request) (reading[volumesView], error) {
	q, err := parseVolumeQuery(r.URL.Query())
	if err != nil {
		return reading[volumesView]{}, err
	}
	return derive(s.volumes.get(), func(all []*volumeRow) volumesView { return q.apply(all, s.servers.peek().value()) }), nil
}

// shareView describes a volume that several nodes may use at once.
type shareView struct {
	NFS      bool     `json:"nfs"`                // otherwise the nodes share the block device
	Exporter string   `json:"exporter,omitempty"` // with NFS; empty until one is chosen
	Readers  []string `json:"readers,omitempty"`  // the consumers that may only read
}

// viewShare returns nil for a volume that is not shared.
func viewShare(v *metapb.Volume, attached []*metapb.Attachment) *shareView {
	out := &shareView{NFS: v.GetShare() != nil}
	if !out.NFS && !slices.ContainsFunc(attached, (*metapb.Attachment).GetShared) {
		return nil
	}
	for _, a := range attached {
		switch {
		case a.GetRevoking():
		case out.NFS && !a.GetNfsClient():
			out.Exporter = a.GetNode()
		case a.GetReadOnly():
			out.Readers = append(out.Readers, a.GetNode())
		}
	}
	return out
}

type deletedRow struct {
	view.Deletion
	ID        string `json:"id"`
	Name      string `json:"name"` // before the deletion
	Claim     string `json:"claim"`
	Size      int64  `json:"size"`
	Used      int64  `json:"used"`
	Exclusive *int64 `json:"exclusive,omitempty"` // absent until it is measured
	Taken     bool   `json:"taken"`               // another volume has its name, or waits for its claim

	text string // see searchable
}

// readDeleted returns the volumes that can be undeleted, the latest deletion first.
func (s *site) readDeleted(ctx context.Context) ([]deletedRow, error) {
	list, err := apiclient.ListDeleted(ctx, s.Cluster, func(*metapb.Volume) bool { return true })
	if err != nil || len(list) == 0 {
		return nil, err
	}
	names, awaited := map[string]bool{}, map[string]bool{}
	for _, snapshots := range []bool{false, true} {
		others, err := apiclient.ListVolumes(ctx, s.Cluster, &metapb.ListVolumesRequest{Snapshots: snapshots, MaxEntries: listingPage})
		if err != nil {
			return nil, err
		}
		for _, v := range others {
			if names[v.GetName()] = true; v.GetBinding() == metapb.Volume_AWAITS_CLAIM {
				awaited[v.GetClaim().Text()] = true
			}
		}
	}
	slices.Reverse(list)
	return view.All(func(volume *metapb.Volume) deletedRow {
		v, claim := view.VolumeOf(volume), volume.GetClaim().Text()
		return deletedRow{*v.Deletion, v.ID, v.Name, claim, v.Size, v.Used, v.Exclusive, names[v.Name] || awaited[claim], searchable(v.Name, claim)}
	}, list), nil
}
