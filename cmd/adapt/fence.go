package adapt

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/csi/fence"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Fence is fence.Storage over the metadata API.
type Fence struct{ API metapb.MetadataClient }

var _ fence.Storage = Fence{}

// Attachments implements fence.Storage. An unknown node is an error instead of an empty list: it
// may be registered under another name than in Kubernetes, and have attachments under that name.
func (f Fence) Attachments(ctx context.Context, node string) (list []fence.Attachment, err error) {
	if _, err := f.API.GetConsumer(ctx, &metapb.GetConsumerRequest{Name: node}); err != nil {
		return nil, err
	}
	for _, snapshots := range []bool{false, true} {
		of, err := f.attachments(ctx, node, &metapb.ListVolumesRequest{Snapshots: snapshots})
		if err != nil {
			return nil, err
		}
		list = append(list, of...)
	}
	return list, nil
}

// attachments collects a node's attachments from all pages of a listing.
func (f Fence) attachments(ctx context.Context, node string, in *metapb.ListVolumesRequest) (list []fence.Attachment, err error) {
	for {
		page, err := f.API.ListVolumes(ctx, in)
		if err != nil {
			return nil, err
		}
		for _, a := range page.GetAttachments() {
			if a.GetNode() != node {
				continue
			}
			id, err := attachmentID(a)
			if err != nil {
				return nil, err
			}
			volume, err := metapb.ParseVolumeID("volume id", a.GetVolumeId())
			if err != nil {
				return nil, err
			}
			list = append(list, fence.Attachment{ID: id, Volume: volume, Ending: a.GetRevoking()})
		}
		if in.StartingToken = page.GetNextToken(); in.StartingToken == "" {
			return list, nil
		}
	}
}

// Revoke implements fence.Storage.
func (f Fence) Revoke(ctx context.Context, a fence.Attachment) error {
	_, err := f.API.Detach(ctx, &metapb.DetachRequest{Volume: byID(a.Volume), AttachmentId: a.ID.String()})
	if says := (*metapb.Error)(nil); !errors.As(err, &says) || says.Detail(metapb.DetailStranded) == "" {
		return err
	}
	// The primary may be cut off and still serving. A pod that moved to another of its consumers
	// would need no new attachment, and would write beside this node.
	v, lookErr := f.API.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: byID(a.Volume)})
	sharing := func(o *metapb.Attachment) bool {
		return o.GetId() != a.ID.String() && o.GetShared() && !o.GetRevoking()
	}
	if lookErr != nil || slices.ContainsFunc(v.GetAttachments(), sharing) {
		return errors.Join(err, lookErr)
	}
	return fmt.Errorf("%w: %w", fence.ErrStranded, err)
}
