package apiclient

import (
	"cmp"
	"context"
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
)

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
