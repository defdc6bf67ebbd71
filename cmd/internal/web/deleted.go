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
	Used      int64  `json:"used"`
	Exclusive *int64 `json:"exclusive,omitempty"` // absent until it is measured

	text string // see searchable
}

// readDeleted returns the volumes that can be undeleted, the latest deletion first.
func (s *site) readDeleted(ctx context.Context) ([]deletedRow, error) {
	list, err := apiclient.ListDeleted(ctx, s.cluster, func(*metapb.Volume) bool { return true })
	slices.Reverse(list)
	return view.All(viewDeleted, list), err
}

func viewDeleted(volume *metapb.Volume) deletedRow {
	v, claim := view.VolumeOf(volume), volume.GetClaim().Text()
	return deletedRow{
		Deletion: *v.Deletion, ID: v.ID, Name: v.Name, Claim: claim, Used: v.Used, Exclusive: v.Exclusive,
		text: searchable(v.Name, claim),
	}
}
