package apiclient

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Group returns all members of the group snapshot with an id or, failing that, a name, in the order
// of their sources' names. It returns ErrNotFound if there is none.
func Group(ctx context.Context, c metapb.MetadataClient, idOrName string) ([]*metapb.Volume, error) {
	list, err := ListVolumes(ctx, c, &metapb.ListVolumesRequest{Snapshots: true, Group: idOrName})
	if err != nil {
		return nil, err
	}
	groups := Groups(list) // the filter matches one group by its id and another by its name
	for _, key := range []func(*metapb.SnapshotGroup) string{(*metapb.SnapshotGroup).GetId, (*metapb.SnapshotGroup).GetName} {
		for _, members := range groups {
			if key(members[0].GetSource().GetGroup()) == idOrName {
				return members, nil
			}
		}
	}
	return nil, fmt.Errorf("%w: there is no group snapshot %.140q: see `gabion snapshot group list`", block.ErrNotFound, idOrName)
}

// Groups returns the members of the group snapshots in a listing, by the group's name and then the
// source's. It omits a group that was created or deleted between two pages.
func Groups(snapshots []*metapb.Volume) (groups [][]*metapb.Volume) {
	byID := map[string][]*metapb.Volume{}
	for _, s := range snapshots {
		if g := s.GetSource().GetGroup(); g != nil {
			if byID[g.Id] = append(byID[g.Id], s); len(byID[g.Id]) == g.Members() {
				groups = append(groups, byID[g.Id])
			}
		}
	}
	for _, members := range groups {
		slices.SortStableFunc(members, func(a, b *metapb.Volume) int { return cmp.Compare(a.Source.VolumeName, b.Source.VolumeName) })
	}
	slices.SortFunc(groups, func(a, b []*metapb.Volume) int { return cmp.Compare(a[0].Source.Group.Name, b[0].Source.Group.Name) })
	return groups
}
