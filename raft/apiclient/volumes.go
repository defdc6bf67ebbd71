package apiclient

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// VolumePages calls visit with each page of a listing. It modifies the request's StartingToken.
func VolumePages(ctx context.Context, c metapb.MetadataClient, in *metapb.ListVolumesRequest, visit func(*metapb.ListVolumesResponse)) error {
	for {
		page, err := c.ListVolumes(ctx, in)
		if err != nil {
			return err
		}
		visit(page)
		if in.StartingToken = page.GetNextToken(); in.StartingToken == "" {
			return nil
		}
	}
}

// ListVolumes returns the volumes of all pages, or with an error those that it has read.
func ListVolumes(ctx context.Context, c metapb.MetadataClient, in *metapb.ListVolumesRequest) (all []*metapb.Volume, err error) {
	err = VolumePages(ctx, c, in, func(page *metapb.ListVolumesResponse) { all = append(all, page.GetVolumes()...) })
	return all, err
}

// ListDeleted returns the deleted volumes that match, the oldest first.
func ListDeleted(ctx context.Context, c metapb.MetadataClient, match func(*metapb.Volume) bool) ([]*metapb.Volume, error) {
	list, err := ListVolumes(ctx, c, &metapb.ListVolumesRequest{Deleted: true})
	list = slices.DeleteFunc(list, func(v *metapb.Volume) bool { return !match(v) })
	slices.SortStableFunc(list, func(a, b *metapb.Volume) int {
		return cmp.Compare(a.GetDeletion().GetDeletedAt(), b.GetDeletion().GetDeletedAt())
	})
	return list, err
}

// DeletedAs returns the deleted volumes with an id, a name, a former name or a claim.
func DeletedAs(ctx context.Context, c metapb.MetadataClient, typed string) ([]*metapb.Volume, error) {
	return ListDeleted(ctx, c, func(v *metapb.Volume) bool {
		return typed != "" && slices.Contains([]string{v.GetId(), v.GetName(), v.GetDeletion().GetName(), v.GetClaim().Text()}, typed)
	})
}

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
