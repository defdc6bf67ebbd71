package web

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// maxGroupMembers bounds the members in a row. A search finds all.
const maxGroupMembers = 8

type groupRow struct {
	ID      string        `json:"id"`
	Name    string        `json:"name"`
	TakenAt time.Time     `json:"taken_at,omitzero"` // zero: it is being taken
	Members []groupMember `json:"members"`
	Count   int           `json:"count"`   // of all members
	Omitted []string      `json:"omitted"` // the first volumes that a partial group lacks
	Size    uint32        `json:"size"`    // members and omitted volumes

	text string // see searchable
}

type groupMember struct {
	SnapshotID string `json:"snapshot_id"`
	Source     string `json:"source"` // its claim, or else its name
}

// readGroups returns the group snapshots, newest first.
func (s *site) readGroups(ctx context.Context) ([]groupRow, error) {
	var members []*metapb.Volume
	err := apiclient.VolumePages(ctx, s.Cluster, &metapb.ListVolumesRequest{Snapshots: true, MaxEntries: listingPage}, func(page *metapb.ListVolumesResponse) {
		for _, v := range page.GetVolumes() {
			if v.GetSource().GetGroup() != nil {
				members = append(members, v)
			}
		}
	})
	if err != nil || len(members) == 0 {
		return []groupRow{}, err
	}
	groups := apiclient.Groups(members)
	slices.SortStableFunc(groups, func(a, b []*metapb.Volume) int { return cmp.Compare(b[0].GetCreatedAt(), a[0].GetCreatedAt()) })
	claims := s.inventory.within(listingTimeout).value().claims
	return view.All(func(members []*metapb.Volume) groupRow { return viewGroup(members, claims) }, groups), nil
}

func viewGroup(members []*metapb.Volume, claims map[string]string) groupRow {
	g := members[0].GetSource().GetGroup()
	row := groupRow{
		ID: g.GetId(), Name: g.GetName(), TakenAt: view.GroupOf(members).TakenAt,
		Count: len(members), Omitted: head(g.GetOmitted(), maxGroupMembers), Size: g.GetSize(),
	}
	words := append([]string{row.Name}, g.GetOmitted()...)
	for _, m := range members {
		name, claim := m.GetSource().GetVolumeName(), claims[m.GetSource().GetVolumeId()]
		row.Members, words = append(row.Members, groupMember{m.GetId(), cmp.Or(claim, name)}), append(words, name, claim)
	}
	row.Members, row.text = head(row.Members, maxGroupMembers), searchable(words...)
	return row
}
