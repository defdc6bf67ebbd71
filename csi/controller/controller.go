package controller

import (
	"context"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/internal/turns"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Controller is the CSI Controller, GroupController and SnapshotMetadata service. Set its fields
// before the first call. It is safe for concurrent use.
type Controller struct {
	csispec.UnimplementedControllerServer
	csispec.UnimplementedGroupControllerServer
	csispec.UnimplementedSnapshotMetadataServer
	// LenientCapacity makes GetCapacity answer for invalid parameters as if there were none.
	// Kubernetes reports the error of CreateVolume on the claim, but a failed GetCapacity only as a
	// lack of storage, and then never calls CreateVolume.
	LenientCapacity bool
	// NFS enables file systems that several nodes write.
	NFS bool

	api     metapb.MetadataClient
	targets targets
	tasks   tasks
	turns   turns.Set // of backups, by target
}

// New returns a controller of the cluster behind api.
func New(api metapb.MetadataClient) *Controller {
	return &Controller{api: api, targets: remoteTargets{api}, turns: turns.Set{Width: backupsPerTarget}}
}

// capabilities lists the advertised features, all of which are implemented.
var capabilities = []csispec.ControllerServiceCapability_RPC_Type{
	csispec.ControllerServiceCapability_RPC_CREATE_DELETE_VOLUME,
	csispec.ControllerServiceCapability_RPC_PUBLISH_UNPUBLISH_VOLUME,
	csispec.ControllerServiceCapability_RPC_PUBLISH_READONLY,
	csispec.ControllerServiceCapability_RPC_CLONE_VOLUME,
	csispec.ControllerServiceCapability_RPC_CREATE_DELETE_SNAPSHOT,
	csispec.ControllerServiceCapability_RPC_LIST_SNAPSHOTS,
	csispec.ControllerServiceCapability_RPC_LIST_VOLUMES,
	csispec.ControllerServiceCapability_RPC_LIST_VOLUMES_PUBLISHED_NODES,
	csispec.ControllerServiceCapability_RPC_GET_CAPACITY,
	csispec.ControllerServiceCapability_RPC_EXPAND_VOLUME,
	csispec.ControllerServiceCapability_RPC_GET_VOLUME,
	csispec.ControllerServiceCapability_RPC_SINGLE_NODE_MULTI_WRITER,
	csispec.ControllerServiceCapability_RPC_GET_VOLUME_HEALTH,
	csispec.ControllerServiceCapability_RPC_LIST_VOLUME_HEALTH,
	driver.ControllerVolumeCondition,
	csispec.ControllerServiceCapability_RPC_MODIFY_VOLUME,
}

// ControllerGetCapabilities implements the Controller service.
func (c *Controller) ControllerGetCapabilities(context.Context, *csispec.ControllerGetCapabilitiesRequest) (*csispec.ControllerGetCapabilitiesResponse, error) {
	out := &csispec.ControllerGetCapabilitiesResponse{}
	for _, t := range capabilities {
		out.Capabilities = append(out.Capabilities, &csispec.ControllerServiceCapability{
			Type: &csispec.ControllerServiceCapability_Rpc{Rpc: &csispec.ControllerServiceCapability_RPC{Type: t}},
		})
	}
	return out, nil
}
