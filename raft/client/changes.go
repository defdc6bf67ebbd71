package client

import (
	"context"
	"fmt"
	"iter"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Differ is the part of the metadata API that Changes needs. A Client implements it.
type Differ interface {
	DiffSnapshots(context.Context, *metapb.DiffSnapshotsRequest, ...grpc.CallOption) (*metapb.DiffSnapshotsResponse, error)
}

// ChangePages yields the pages of DiffSnapshots from offset to the end of the snapshot. An empty
// baseID stands for a volume of zeros. The sequence ends after the first error.
func ChangePages(ctx context.Context, api Differ, baseID, snapshotID string, offset int64) iter.Seq2[*metapb.DiffSnapshotsResponse, error] {
	return func(yield func(*metapb.DiffSnapshotsResponse, error) bool) {
		for at := offset; ; {
			page, err := api.DiffSnapshots(ctx, &metapb.DiffSnapshotsRequest{BaseId: baseID, SnapshotId: snapshotID, Offset: at})
			if err == nil {
				err = checkPage(page, at)
			}
			if err != nil {
				yield(nil, err)
				return
			}
			if !yield(page, nil) || page.NextOffset == page.Size {
				return
			}
			at = page.NextOffset
		}
	}
}

// checkPage refuses a page that would end the listing early or never.
func checkPage(page *metapb.DiffSnapshotsResponse, offset int64) error {
	next, size := page.GetNextOffset(), page.GetSize()
	if size <= 0 || next > size || next <= offset && next != size {
		return fmt.Errorf("%w: the page of changed blocks at offset %d ends at %d of %d bytes", block.ErrInvalid, offset, next, size)
	}
	return nil
}

// Changes yields, in ascending order from offset, the ranges in which a snapshot may differ from its
// base. It holds one page in memory, and ranges may be adjacent. The listing is complete only if it
// ends without an error.
func Changes(ctx context.Context, api Differ, baseID, snapshotID string, offset int64) iter.Seq2[*metapb.ChangedRange, error] {
	return func(yield func(*metapb.ChangedRange, error) bool) {
		for page, err := range ChangePages(ctx, api, baseID, snapshotID, offset) {
			if err != nil {
				yield(nil, err)
				return
			}
			for _, r := range page.Ranges {
				if !yield(r, nil) {
					return
				}
			}
		}
	}
}
