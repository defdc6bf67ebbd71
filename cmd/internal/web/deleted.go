package web

import (
	"context"
	"slices"

	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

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
