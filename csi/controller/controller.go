package controller

import (
	"context"
	"fmt"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
)

// Controller is the CSI Controller service. Safe for concurrent use.
type Controller struct {
	csispec.UnimplementedControllerServer
	// LenientCapacity makes GetCapacity answer for invalid parameters as if there were none.
	// Kubernetes reports the error of CreateVolume on the claim, but a failed GetCapacity only as a
	// lack of storage, and then never calls CreateVolume. Set it before the first call.
	LenientCapacity bool
	// Backups enables restores by the claim's name, and snapshots that are backups. It may be nil.
	// Set it before the first call.
	Backups BackupService
	// Sharer enables file systems that several nodes write. It may be nil. Set it before the first
	// call.
	Sharer Sharer

	volumes VolumeService
	tasks   *tasks
	turns   *turns
}

// New returns a controller over a service.
func New(volumes VolumeService) *Controller {
	return &Controller{volumes: volumes, tasks: new(tasks), turns: new(turns)}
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
}

// ControllerGetCapabilities implements the Controller service.
func (c *Controller) ControllerGetCapabilities(context.Context, *csispec.ControllerGetCapabilitiesRequest) (*csispec.ControllerGetCapabilitiesResponse, error) {
	out := &csispec.ControllerGetCapabilitiesResponse{}
	types := capabilities
	if _, ok := c.volumes.(PolicyChanger); ok {
		types = append(slices.Clip(types), csispec.ControllerServiceCapability_RPC_MODIFY_VOLUME)
	}
	for _, t := range types {
		out.Capabilities = append(out.Capabilities, &csispec.ControllerServiceCapability{
			Type: &csispec.ControllerServiceCapability_Rpc{Rpc: &csispec.ControllerServiceCapability_RPC{Type: t}},
		})
	}
	return out, nil
}

// kind is the type of object that an id in a request must refer to.
type kind string

const (
	volume   kind = "volume"
	snapshot kind = "snapshot"
)

// find returns the volume or snapshot with the id, or ErrNotFound if it is of the other kind.
func (c *Controller) find(ctx context.Context, k kind, id string) (Volume, error) {
	return findIn(ctx, c.volumes, k, id)
}

func findIn(ctx context.Context, volumes VolumeService, k kind, id string) (Volume, error) {
	parsed, err := parseID(k, id)
	if err != nil {
		return Volume{}, err
	}
	v, err := volumes.VolumeByID(ctx, parsed)
	if err != nil {
		return Volume{}, err
	}
	if is := kindOf(v); is != k {
		return Volume{}, fmt.Errorf("%w: there is no %s %s: this is the id of a %s", block.ErrNotFound, k, id, is)
	}
	return v, nil
}

func kindOf(v Volume) kind {
	if v.Snapshot {
		return snapshot
	}
	return volume
}

// parseID parses an id from a request. A malformed id names no object, so it gives ErrNotFound.
func parseID(k kind, s string) (block.VolumeID, error) {
	if s == "" {
		return block.VolumeID{}, fmt.Errorf("%w: the request names no %s: its id is empty", block.ErrInvalid, k)
	}
	u, err := block.ParseUUID(s)
	if err != nil {
		return block.VolumeID{}, fmt.Errorf("%w: there is no %s %.80q: the handle must be an id, as shown by `gabion volume list`", block.ErrNotFound, k, s)
	}
	return block.VolumeID{UUID: u}, nil
}
