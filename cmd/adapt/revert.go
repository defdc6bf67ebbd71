package adapt

import (
	"context"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/replica"
)

var _ replica.RevertRegistry = LocalRegistry{}

// RevertedIn implements replica.RevertRegistry.
func (m Metadata) RevertedIn(ctx context.Context, id block.VolumeID) (block.Generation, error) {
	r, err := m.API.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id.String()}})
	return block.Generation(r.GetVolume().GetRevert().GetGeneration()), err
}

// RevertedIn implements replica.RevertRegistry. The local view cannot answer: a server that was
// down during the revert has not applied it yet.
func (r LocalRegistry) RevertedIn(ctx context.Context, id block.VolumeID) (block.Generation, error) {
	if registry, ok := r.Registry.(replica.RevertRegistry); ok {
		return registry.RevertedIn(ctx, id)
	}
	return 0, nil
}
