// Package controller implements the CSI Controller, GroupController and SnapshotMetadata services on
// the metadata API. It is stateless: any call may be repeated, concurrent, delayed, or sent to another
// instance of the driver.
//
// Sizes in the metadata API include the header of an encrypted volume, and sizes in CSI do not.
package controller

import (
	"context"
	"errors"
	"fmt"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/internal/turns"
	"github.com/gabion-storage/gabion/internal/block"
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

// kind is the type of object that an id in a request must refer to.
type kind string

const (
	volume   kind = "volume"
	snapshot kind = "snapshot"
)

// parseID returns the standard spelling of an id from a request. A malformed id names no object, so
// it gives ErrNotFound.
func parseID(k kind, s string) (string, error) {
	if s == "" {
		return "", fmt.Errorf("%w: the request names no %s: its id is empty", block.ErrInvalid, k)
	}
	u, err := block.ParseUUID(s)
	if err != nil {
		return "", fmt.Errorf("%w: there is no %s %.80q: the handle must be an id, as shown by `gabion volume list`", block.ErrNotFound, k, s)
	}
	return u.String(), nil
}

func byID(id string) *metapb.VolumeRef { return &metapb.VolumeRef{Id: id} }

// get returns the volume or snapshot with an id from a request, with its attachments and conditions.
// It returns ErrNotFound for an object of the other kind.
func (c *Controller) get(ctx context.Context, k kind, id string) (*metapb.GetVolumeResponse, error) {
	parsed, err := parseID(k, id)
	if err != nil {
		return nil, err
	}
	r, err := c.api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: byID(parsed)})
	if err != nil {
		return nil, err
	}
	is := volume
	if r.GetVolume().GetSnapshot() {
		is = snapshot
	}
	if is != k {
		return nil, fmt.Errorf("%w: there is no %s %s: this is the id of a %s", block.ErrNotFound, k, id, is)
	}
	return r, nil
}

// find is get for the volume or snapshot alone.
func (c *Controller) find(ctx context.Context, k kind, id string) (*metapb.Volume, error) {
	r, err := c.get(ctx, k, id)
	return r.GetVolume(), err
}

// named returns the volume or snapshot with a name, or ErrNotFound.
func (c *Controller) named(ctx context.Context, name string) (*metapb.Volume, error) {
	r, err := c.api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
	return r.GetVolume(), err
}

// sizeOf returns the usable size that was last requested. A resize may still be in progress.
func sizeOf(v *metapb.Volume) int64 { return v.GetPolicy().UsableSize(v.GetWantedSize()) }

// resize returns when the new usable size is served, or would be by the next open.
func (c *Controller) resize(ctx context.Context, v *metapb.Volume, size int64) (*metapb.Volume, error) {
	stored, err := v.GetPolicy().StoredSize(size)
	if err != nil {
		return nil, err
	}
	return c.api.ResizeVolume(ctx, &metapb.ResizeVolumeRequest{Volume: byID(v.GetId()), Size: stored})
}

// delete deletes a volume or a snapshot. The other members of a snapshot's group become single
// snapshots.
func (c *Controller) delete(ctx context.Context, v *metapb.Volume) error {
	_, err := c.api.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: byID(v.GetId()), DissolveGroup: true})
	return err
}

// deleteIfFound deletes the object with an id from a request. It succeeds if there is none.
//
// A volume that waits for a claim stays. external-provisioner may repeat a deletion after an operator
// has undeleted the volume, and the new claim would then get an empty volume.
func (c *Controller) deleteIfFound(ctx context.Context, k kind, id string) error {
	v, err := c.find(ctx, k, id)
	if err == nil && v.GetBinding() != metapb.Volume_AWAITS_CLAIM {
		err = c.delete(ctx, v)
	}
	return unlessMissing(err)
}

func unlessMissing(err error) error {
	if errors.Is(err, block.ErrNotFound) {
		return nil
	}
	return err
}

// nodesOf returns the nodes that a volume is attached to, including those still detaching. The list
// may hold attachments of other volumes.
func nodesOf(v *metapb.Volume, list []*metapb.Attachment) (nodes []string) {
	var own []*metapb.Attachment
	for _, a := range list {
		if a.GetVolumeId() == v.GetId() {
			own = append(own, a)
		}
	}
	for _, a := range metapb.OnePerNode(own) {
		nodes = append(nodes, a.GetNode())
	}
	return nodes
}
