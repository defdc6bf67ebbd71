package adapt

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/csi/kube/fence"
	"github.com/gabion-storage/gabion/raft/apiclient"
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
	var all []*metapb.Attachment
	collect := func(page *metapb.ListVolumesResponse) {
		all = append(all, slices.DeleteFunc(slices.Clone(page.GetAttachments()), func(a *metapb.Attachment) bool { return a.GetNode() != node })...)
	}
	for _, snapshots := range []bool{false, true} {
		if err := apiclient.VolumePages(ctx, f.API, &metapb.ListVolumesRequest{Snapshots: snapshots}, collect); err != nil {
			return nil, err
		}
	}
	// An exporter's attachment follows its entry as an NFS client, and is revoked with that.
	for _, a := range slices.CompactFunc(all, func(a, b *metapb.Attachment) bool { return a.GetVolumeId() == b.GetVolumeId() }) {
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
	return list, nil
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
