package controller

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// snapshotMetadataKeys are added by external-snapshotter's --extra-create-metadata, and ignored.
var snapshotMetadataKeys = []string{
	"csi.storage.k8s.io/volumesnapshot/name", "csi.storage.k8s.io/volumesnapshot/namespace", "csi.storage.k8s.io/volumesnapshotcontent/name",
}

// backupTargetKey is the only parameter of a VolumeSnapshotClass. It makes each snapshot a backup.
const backupTargetKey = "backupTarget"

// snapshotTarget returns the backup target that a VolumeSnapshotClass names, or "".
func snapshotTarget(given map[string]string) (target string, err error) {
	for _, key := range slices.Sorted(maps.Keys(given)) {
		switch value := strings.ToLower(strings.TrimSpace(given[key])); {
		case slices.Contains(snapshotMetadataKeys, key):
		case fold(key) != fold(backupTargetKey):
			return "", fmt.Errorf("%w: parameter %.80q is unknown: the only one is %q; remove it from the VolumeSnapshotClass", block.ErrInvalid, key, backupTargetKey)
		case target != "" && target != value:
			return "", fmt.Errorf("%w: parameter %q is given twice, as %.80q and %.80q", block.ErrInvalid, backupTargetKey, target, value)
		case metapb.ValidateBackupTarget(value) != nil:
			return "", fmt.Errorf("%w: parameter %.80q is %.80q; it must be the name of one of the servers' backup targets", block.ErrInvalid, key, given[key])
		default:
			target = value
		}
	}
	return target, nil
}

// CreateSnapshot implements the Controller service. It returns once the snapshot is ready, unless
// that is a backup. It is idempotent by name even after the source is deleted.
func (c *Controller) CreateSnapshot(ctx context.Context, in *csispec.CreateSnapshotRequest) (*csispec.CreateSnapshotResponse, error) {
	if in.GetName() == "" {
		return nil, fmt.Errorf("%w: the request names no snapshot: name is empty", block.ErrInvalid)
	}
	target, err := snapshotTarget(in.GetParameters())
	if err != nil {
		return nil, err
	}
	id, err := parseID(volume, in.GetSourceVolumeId())
	if err != nil {
		return nil, err
	}
	var s *csispec.Snapshot
	if target != "" {
		s, err = c.createBackup(ctx, in.GetName(), target, id)
	} else {
		s, err = c.createSnapshot(ctx, in.GetName(), id)
	}
	if err != nil {
		return nil, err
	}
	return &csispec.CreateSnapshotResponse{Snapshot: s}, nil
}

func (c *Controller) createSnapshot(ctx context.Context, name, sourceID string) (*csispec.Snapshot, error) {
	_, err := c.named(ctx, name)
	if errors.Is(err, block.ErrNotFound) {
		_, err = c.find(ctx, volume, sourceID)
	}
	if err != nil {
		return nil, err
	}
	v, err := c.takeSnapshot(ctx, name, sourceID, "")
	return describeSnapshot(v), err
}

// takeSnapshot returns a snapshot once it is ready. A repeated call waits for the same one. series is
// empty unless the snapshot is for a backup.
func (c *Controller) takeSnapshot(ctx context.Context, name, sourceID, series string) (*metapb.Volume, error) {
	return c.api.CutVolume(ctx, &metapb.CutVolumeRequest{Source: byID(sourceID), Volume: &metapb.CreateVolumeRequest{Name: name}, Snapshot: true, BackupSeries: series})
}

// DeleteSnapshot implements the Controller service. It succeeds if the snapshot does not exist.
func (c *Controller) DeleteSnapshot(ctx context.Context, in *csispec.DeleteSnapshotRequest) (*csispec.DeleteSnapshotResponse, error) {
	var err error
	if id := in.GetSnapshotId(); isHandle(id) {
		err = c.deleteBackup(ctx, id)
	} else {
		err = c.deleteIfFound(ctx, snapshot, id)
	}
	if err != nil {
		return nil, err
	}
	return &csispec.DeleteSnapshotResponse{}, nil
}

// ListSnapshots implements the Controller service. It omits pending snapshots, whose creation time
// can still change, so a page may be short or empty. It finds a backup only by its id.
func (c *Controller) ListSnapshots(ctx context.Context, in *csispec.ListSnapshotsRequest) (*csispec.ListSnapshotsResponse, error) {
	if isHandle(in.GetSnapshotId()) {
		s, err := c.listBackup(ctx, in)
		if errors.Is(err, block.ErrNotFound) {
			return &csispec.ListSnapshotsResponse{}, nil
		} else if err != nil {
			return nil, err
		}
		return &csispec.ListSnapshotsResponse{Entries: []*csispec.ListSnapshotsResponse_Entry{{Snapshot: s}}}, nil
	}
	page, err := c.snapshots(ctx, in)
	if unlessMissing(err) != nil {
		return nil, err
	}
	out := &csispec.ListSnapshotsResponse{NextToken: page.GetNextToken()}
	for _, v := range page.GetVolumes() {
		if !v.GetSource().GetPending() && targetOf(v) == "" {
			out.Entries = append(out.Entries, &csispec.ListSnapshotsResponse_Entry{Snapshot: describeSnapshot(v)})
		}
	}
	return out, nil
}

// snapshots returns the page that a request selects, or ErrNotFound if it names an unknown id.
func (c *Controller) snapshots(ctx context.Context, in *csispec.ListSnapshotsRequest) (_ *metapb.ListVolumesResponse, err error) {
	query := &metapb.ListVolumesRequest{MaxEntries: in.GetMaxEntries(), StartingToken: in.GetStartingToken(), Snapshots: true}
	if in.GetSourceVolumeId() != "" {
		if query.SourceId, err = parseID(volume, in.GetSourceVolumeId()); err != nil {
			return nil, err
		}
	}
	if in.GetSnapshotId() == "" {
		return c.page(ctx, query)
	}
	v, err := c.find(ctx, snapshot, in.GetSnapshotId())
	if err != nil || query.SourceId != "" && query.SourceId != v.GetSource().GetVolumeId() {
		return nil, err
	}
	return &metapb.ListVolumesResponse{Volumes: []*metapb.Volume{v}}, nil
}

// describeSnapshot omits a member's group. Given one, Kubernetes would neither import the snapshot
// without a VolumeGroupSnapshotContent nor ever call DeleteSnapshot for it.
func describeSnapshot(v *metapb.Volume) *csispec.Snapshot {
	source := v.GetSource()
	return &csispec.Snapshot{
		SnapshotId: v.GetId(), SourceVolumeId: source.GetVolumeId(), SizeBytes: sizeOf(v),
		CreationTime: timestamppb.New(time.Unix(0, source.GetTakenAt())), ReadyToUse: !source.GetPending(),
	}
}
