package client

import (
	"context"
	"fmt"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// levelLoads is the feature level from which every server knows CreateVolumeRequest.load.
const levelLoads = 9

// levelStandbys is the same for Load.standby.
const levelStandbys = 10

// CreateVolume creates a volume; see metadata.proto. It never sends a load to an older leader, which
// would create an empty volume that anyone can use. The receiver is a value, as for Attach.
func (c Client) CreateVolume(ctx context.Context, in *metapb.CreateVolumeRequest, opts ...grpc.CallOption) (*metapb.Volume, error) {
	if in.GetLoad() == nil {
		return c.MetadataClient.CreateVolume(ctx, in, opts...)
	}
	level, feature := uint32(levelLoads), "a restore or an import"
	if in.GetLoad().GetStandby() != nil {
		level, feature = levelStandbys, "a standby volume"
	}
	if err := c.requireLevel(ctx, level, feature); err != nil {
		return nil, err
	}
	v, err := c.MetadataClient.CreateVolume(ctx, in, opts...)
	if err == nil && v.GetLoad() == nil {
		return nil, fmt.Errorf("%w: the leader is too old to restore or import, so volume %q lacks the data: delete it if it is new, and upgrade all servers",
			block.ErrUnsupported, v.GetName())
	}
	return v, err
}
