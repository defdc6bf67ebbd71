package controller

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
)

// GroupSnapshotter is a VolumeService that can take snapshots of several volumes at one moment.
type GroupSnapshotter interface {
	VolumeService
	// CreateGroup returns the members of a group snapshot once they are ready. It is idempotent by
	// name, and returns ErrExists if that group has other sources.
	CreateGroup(ctx context.Context, name string, sources []block.VolumeID) ([]Volume, error)
	// Group returns the members of the group with an id, or ErrNotFound.
	Group(ctx context.Context, id string) ([]Volume, error)
	// DeleteGroup deletes the group that a snapshot is a member of, if that exists.
	DeleteGroup(ctx context.Context, member block.VolumeID) error
}

// ignoredGroupKeys are the parameters that a VolumeGroupSnapshotClass may have. External-snapshotter
// adds the first three, and Kubernetes' test suite copies the class's own deletionPolicy.
var ignoredGroupKeys = []string{
	"csi.storage.k8s.io/volumegroupsnapshot/name", "csi.storage.k8s.io/volumegroupsnapshot/namespace",
	"csi.storage.k8s.io/volumegroupsnapshotcontent/name", "deletionPolicy",
}

// groups is the CSI GroupController service.
type groups struct {
	csispec.UnimplementedGroupControllerServer
	volumes GroupSnapshotter
}

// NewGroupController returns the CSI GroupController service.
func NewGroupController(volumes GroupSnapshotter) csispec.GroupControllerServer {
	return groups{volumes: volumes}
}

// GroupControllerGetCapabilities implements the GroupController service.
func (groups) GroupControllerGetCapabilities(context.Context, *csispec.GroupControllerGetCapabilitiesRequest) (*csispec.GroupControllerGetCapabilitiesResponse, error) {
	rpc := &csispec.GroupControllerServiceCapability_RPC{Type: csispec.GroupControllerServiceCapability_RPC_CREATE_DELETE_GET_VOLUME_GROUP_SNAPSHOT}
	return &csispec.GroupControllerGetCapabilitiesResponse{
		Capabilities: []*csispec.GroupControllerServiceCapability{{Type: &csispec.GroupControllerServiceCapability_Rpc{Rpc: rpc}}},
	}, nil
}

// CreateVolumeGroupSnapshot implements the GroupController service. It returns once the group is
// ready, and is idempotent by name even after a source is deleted.
func (g groups) CreateVolumeGroupSnapshot(ctx context.Context, in *csispec.CreateVolumeGroupSnapshotRequest) (*csispec.CreateVolumeGroupSnapshotResponse, error) {
	if in.GetName() == "" {
		return nil, fmt.Errorf("%w: the request names no group snapshot: name is empty", block.ErrInvalid)
	}
	if err := checkGroupParameters(in.GetParameters()); err != nil {
		return nil, err
	}
	var sources []block.VolumeID
	for _, text := range in.GetSourceVolumeIds() {
		id, err := parseID(volume, text)
		if err != nil {
			return nil, err
		}
		sources = append(sources, id)
	}
	members, err := g.volumes.CreateGroup(ctx, in.GetName(), sources)
	if err != nil {
		return nil, err
	}
	return &csispec.CreateVolumeGroupSnapshotResponse{GroupSnapshot: describeGroup(members)}, nil
}

func checkGroupParameters(given map[string]string) error {
	for _, key := range slices.Sorted(maps.Keys(given)) {
		switch {
		case slices.Contains(ignoredGroupKeys, key):
		case fold(key) == fold(backupTargetKey):
			return fmt.Errorf("%w: a group snapshot cannot be a backup: remove %q from the VolumeGroupSnapshotClass, and give the volumes a backupSchedule and a scheduleGroup",
				block.ErrInvalid, key)
		default:
			return fmt.Errorf("%w: parameter %.80q is unknown: a VolumeGroupSnapshotClass takes none", block.ErrInvalid, key)
		}
	}
	return nil
}

// GetVolumeGroupSnapshot implements the GroupController service.
func (g groups) GetVolumeGroupSnapshot(ctx context.Context, in *csispec.GetVolumeGroupSnapshotRequest) (*csispec.GetVolumeGroupSnapshotResponse, error) {
	members, err := g.find(ctx, in.GetGroupSnapshotId(), in.GetSnapshotIds())
	if err != nil {
		return nil, err
	}
	return &csispec.GetVolumeGroupSnapshotResponse{GroupSnapshot: describeGroup(members)}, nil
}

// DeleteVolumeGroupSnapshot implements the GroupController service. It succeeds if the group does
// not exist.
func (g groups) DeleteVolumeGroupSnapshot(ctx context.Context, in *csispec.DeleteVolumeGroupSnapshotRequest) (*csispec.DeleteVolumeGroupSnapshotResponse, error) {
	members, err := g.find(ctx, in.GetGroupSnapshotId(), in.GetSnapshotIds())
	if err == nil {
		err = g.volumes.DeleteGroup(ctx, members[0].ID)
	}
	if err == nil || errors.Is(err, block.ErrNotFound) { // it may have been dissolved since it was found
		err = g.deleteFormerMembers(ctx, in.GetSnapshotIds())
	}
	if err != nil {
		return nil, err
	}
	return &csispec.DeleteVolumeGroupSnapshotResponse{}, nil
}

// deleteFormerMembers deletes the listed snapshots that are in no group. A quorum recovery or the
// deletion of a member dissolves a group, and Kubernetes may not call DeleteSnapshot for the rest.
func (g groups) deleteFormerMembers(ctx context.Context, listed []string) error {
	for _, id := range listed {
		v, err := findIn(ctx, g.volumes, snapshot, id)
		if err == nil && v.Source.Group == "" {
			err = g.volumes.DeleteVolume(ctx, v.ID)
		}
		if err != nil && !errors.Is(err, block.ErrNotFound) {
			return err
		}
	}
	return nil
}

// find returns the members of a group, and checks that they are the ones that a request lists.
func (g groups) find(ctx context.Context, id string, listed []string) ([]Volume, error) {
	if id == "" {
		return nil, fmt.Errorf("%w: the request names no group snapshot: its id is empty", block.ErrInvalid)
	}
	members, err := g.volumes.Group(ctx, id)
	if err != nil {
		return nil, err
	}
	unlisted := func(m Volume) bool { return !slices.Contains(listed, m.ID.String()) }
	if len(listed) != len(members) || slices.ContainsFunc(members, unlisted) {
		return nil, fmt.Errorf("%w: snapshot_ids must list exactly the %d members of group snapshot %s: see `gabion snapshot group list -o json`",
			block.ErrInvalid, len(members), id)
	}
	return members, nil
}

func describeGroup(members []Volume) *csispec.VolumeGroupSnapshot {
	first := describeSnapshot(members[0])
	group := &csispec.VolumeGroupSnapshot{GroupSnapshotId: members[0].Source.Group, CreationTime: first.CreationTime, ReadyToUse: first.ReadyToUse}
	for _, m := range members {
		s := describeSnapshot(m)
		s.GroupSnapshotId = m.Source.Group
		group.Snapshots = append(group.Snapshots, s)
	}
	return group
}
