package fence

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// errStranded means that a revocation is committed but cannot be confirmed, because no server can
// serve the volume now. No other node can attach the volume meanwhile.
var errStranded = errors.New("no server can serve the volume now")

// Attachments returns the attachments that fencing a node revokes, including those being revoked.
// An unknown node is an error instead of an empty list: it may be registered under another name than
// in Kubernetes, and have attachments under that name.
func Attachments(ctx context.Context, api metapb.MetadataClient, node string) (list []*metapb.Attachment, err error) {
	if _, err := api.GetConsumer(ctx, &metapb.GetConsumerRequest{Name: node}); err != nil {
		return nil, err
	}
	collect := func(page *metapb.ListVolumesResponse) {
		for _, a := range page.GetAttachments() {
			if a.GetNode() == node {
				list = append(list, a)
			}
		}
	}
	for _, snapshots := range []bool{false, true} {
		if err := apiclient.VolumePages(ctx, api, &metapb.ListVolumesRequest{Snapshots: snapshots}, collect); err != nil {
			return nil, err
		}
	}
	// An exporter's attachment follows its entry as an NFS client, and is revoked with that entry.
	return slices.CompactFunc(list, func(a, b *metapb.Attachment) bool { return a.GetVolumeId() == b.GetVolumeId() }), nil
}

// detach returns once no I/O of an attachment can reach its volume, or with errStranded. A missing
// attachment counts as revoked.
func detach(ctx context.Context, api metapb.MetadataClient, a *metapb.Attachment) error {
	volume := &metapb.VolumeRef{Id: a.GetVolumeId()}
	_, err := api.Detach(ctx, &metapb.DetachRequest{Volume: volume, AttachmentId: a.GetId()})
	if metapb.DetailOf(err, metapb.DetailStranded) == "" {
		return err
	}
	// The primary may be cut off and still serving. A pod that moved to another of its consumers
	// would need no new attachment, and would write beside this node.
	v, lookErr := api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: volume})
	sharing := func(o *metapb.Attachment) bool { return o.GetId() != a.GetId() && o.GetShared() && !o.GetRevoking() }
	if lookErr != nil || slices.ContainsFunc(v.GetAttachments(), sharing) {
		return errors.Join(err, lookErr)
	}
	return fmt.Errorf("%w: %w", errStranded, err)
}
