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
	// An older leader lists the other volumes instead.
	list = slices.DeleteFunc(list, func(v *metapb.Volume) bool { return v.GetDeletion() == nil || !match(v) })
	slices.SortStableFunc(list, func(a, b *metapb.Volume) int {
		return cmp.Compare(a.GetDeletion().GetDeletedAt(), b.GetDeletion().GetDeletedAt())
	})
	return list, err
}
