package controller

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ignoredGroupKeys are the parameters that a VolumeGroupSnapshotClass may have. External-snapshotter
// adds the first three, and Kubernetes' test suite copies the class's own deletionPolicy.
var ignoredGroupKeys = []string{
	"csi.storage.k8s.io/volumegroupsnapshot/name", "csi.storage.k8s.io/volumegroupsnapshot/namespace",
	"csi.storage.k8s.io/volumegroupsnapshotcontent/name", "deletionPolicy",
}

// GroupControllerGetCapabilities implements the GroupController service.
func (*Controller) GroupControllerGetCapabilities(context.Context, *csispec.GroupControllerGetCapabilitiesRequest) (*csispec.GroupControllerGetCapabilitiesResponse, error) {
	rpc := &csispec.GroupControllerServiceCapability_RPC{Type: csispec.GroupControllerServiceCapability_RPC_CREATE_DELETE_GET_VOLUME_GROUP_SNAPSHOT}
	return &csispec.GroupControllerGetCapabilitiesResponse{
		Capabilities: []*csispec.GroupControllerServiceCapability{{Type: &csispec.GroupControllerServiceCapability_Rpc{Rpc: rpc}}},
	}, nil
}

// CreateVolumeGroupSnapshot implements the GroupController service. It returns once the group is
// ready, and is idempotent by name even after a source is deleted.
func (c *Controller) CreateVolumeGroupSnapshot(ctx context.Context, in *csispec.CreateVolumeGroupSnapshotRequest) (*csispec.CreateVolumeGroupSnapshotResponse, error) {
	if in.GetName() == "" {
		return nil, fmt.Errorf("%w: the request names no group snapshot: name is empty", block.ErrInvalid)
	}
	if err := checkGroupParameters(in.GetParameters()); err != nil {
		return nil, err
	}
	var sources []string
	for _, text := range in.GetSourceVolumeIds() {
		id, err := parseID(volume, text)
		if err != nil {
			return nil, err
		}
		sources = append(sources, id)
	}
	r, err := c.api.CutGroup(ctx, &metapb.CutGroupRequest{Name: in.GetName(), SourceIds: sources})
	if err != nil {
		return nil, err
	}
	return &csispec.CreateVolumeGroupSnapshotResponse{GroupSnapshot: describeGroup(r.GetSnapshots())}, nil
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
func (c *Controller) GetVolumeGroupSnapshot(ctx context.Context, in *csispec.GetVolumeGroupSnapshotRequest) (*csispec.GetVolumeGroupSnapshotResponse, error) {
	members, err := c.findGroup(ctx, in.GetGroupSnapshotId(), in.GetSnapshotIds())
	if err != nil {
		return nil, err
	}
	return &csispec.GetVolumeGroupSnapshotResponse{GroupSnapshot: describeGroup(members)}, nil
}

// DeleteVolumeGroupSnapshot implements the GroupController service. It succeeds if the group does
// not exist.
func (c *Controller) DeleteVolumeGroupSnapshot(ctx context.Context, in *csispec.DeleteVolumeGroupSnapshotRequest) (*csispec.DeleteVolumeGroupSnapshotResponse, error) {
	members, err := c.findGroup(ctx, in.GetGroupSnapshotId(), in.GetSnapshotIds())
	if err == nil {
		_, err = c.api.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: byID(members[0].GetId()), WithGroup: true})
	}
	if err == nil || errors.Is(err, block.ErrNotFound) { // it may have been dissolved since it was found
		err = c.deleteFormerMembers(ctx, in.GetSnapshotIds())
	}
	if err != nil {
		return nil, err
	}
	return &csispec.DeleteVolumeGroupSnapshotResponse{}, nil
}

// deleteFormerMembers deletes the listed snapshots that are in no group. A quorum recovery or the
// deletion of a member dissolves a group, and Kubernetes may not call DeleteSnapshot for the rest.
func (c *Controller) deleteFormerMembers(ctx context.Context, listed []string) error {
	for _, id := range listed {
		v, err := c.find(ctx, snapshot, id)
		if err == nil && groupOf(v) == "" {
			err = c.delete(ctx, v)
		}
		if unlessMissing(err) != nil {
			return err
		}
	}
	return nil
}

// findGroup returns the members of a group, and checks that they are the ones that a request lists.
func (c *Controller) findGroup(ctx context.Context, id string, listed []string) ([]*metapb.Volume, error) {
	if id == "" {
		return nil, fmt.Errorf("%w: the request names no group snapshot: its id is empty", block.ErrInvalid)
	}
	members, err := apiclient.Group(ctx, c.api, id)
	if err != nil {
		return nil, err
	}
	if groupOf(members[0]) != id {
		return nil, fmt.Errorf("%w: there is no group snapshot with the id %q: that is a name", block.ErrNotFound, id)
	}
	unlisted := func(m *metapb.Volume) bool { return !slices.Contains(listed, m.GetId()) }
	if len(listed) != len(members) || slices.ContainsFunc(members, unlisted) {
		return nil, fmt.Errorf("%w: snapshot_ids must list exactly the %d members of group snapshot %s: see `gabion snapshot group list -o json`",
			block.ErrInvalid, len(members), id)
	}
	return members, nil
}

// groupOf returns the id of the group snapshot that a snapshot is a member of, or "".
func groupOf(v *metapb.Volume) string { return v.GetSource().GetGroup().GetId() }

func describeGroup(members []*metapb.Volume) *csispec.VolumeGroupSnapshot {
	first := describeSnapshot(members[0])
	group := &csispec.VolumeGroupSnapshot{GroupSnapshotId: groupOf(members[0]), CreationTime: first.CreationTime, ReadyToUse: first.ReadyToUse}
	for _, m := range members {
		s := describeSnapshot(m)
		s.GroupSnapshotId = groupOf(m)
		group.Snapshots = append(group.Snapshots, s)
	}
	return group
}
