package transfer

import (
	"context"
	"errors"
	"iter"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/backup"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// source is a read-only device as a backup.Source.
type source struct{ *device }

// contentID stands for the bytes of a read-only device. A volume cannot change while its read-only
// attachment lasts, so that attachment's id serves in place of a snapshot's.
func (d *device) contentID() string {
	if d.volume.GetSnapshot() {
		return d.volume.GetId()
	}
	return d.attachment.GetId()
}

// takenAt returns the point in time that a read-only device shows.
func (d *device) takenAt() time.Time {
	if d.volume.GetSnapshot() {
		return time.Unix(0, d.volume.GetSource().GetTakenAt()).UTC()
	}
	return time.Unix(0, d.attachment.GetCreatedAt()).UTC()
}

// describe returns what a backup records about the source.
func (s source) describe(ctx context.Context) (backup.Snapshot, error) {
	v, p, claim := s.volume, s.volume.GetPolicy(), s.volume.GetClaim()
	about := backup.Snapshot{
		ClusterID: s.clusterID, VolumeID: v.GetId(), VolumeName: v.GetName(), SnapshotID: s.contentID(), TakenAt: s.takenAt(),
		Size: v.GetSize(), BlockSize: int(p.GetBlockSize()), Encrypted: p.GetEncrypted(), FSType: p.GetFsType(),
		FormatState: strings.ToLower(v.GetFormat().String()),
	}
	if v.GetSnapshot() {
		about.VolumeID, about.VolumeName, about.SnapshotName = v.GetSource().GetVolumeId(), v.GetSource().GetVolumeName(), v.GetName()
		origin, err := s.cluster.volume(ctx, about.VolumeID)
		if err != nil && !errors.Is(err, block.ErrNotFound) {
			return about, err
		}
		claim = origin.GetVolume().GetClaim()
	}
	about.ClaimNamespace, about.ClaimName = claim.GetNamespace(), claim.GetName()
	return about, nil
}

// Comparable implements backup.Source.
func (s source) Comparable(ctx context.Context, snapshotID string) (bool, error) {
	if !s.volume.GetSnapshot() {
		return false, nil
	}
	r, err := s.cluster.volume(ctx, snapshotID)
	if errors.Is(err, block.ErrNotFound) {
		return false, nil
	}
	return r.GetVolume().GetSnapshot() && r.GetVolume().GetRecovery() == nil, err
}

// Changes implements backup.Source. If the base disappears meanwhile, or the cluster is too old to
// compare snapshots, the rest of the volume counts as changed.
func (s source) Changes(ctx context.Context, since string, from int64) iter.Seq2[backup.Change, error] {
	return func(yield func(backup.Change, error) bool) {
		at := from
		if since != "" {
			complete := true
			for r, err := range client.Changes(ctx, boundedDiffer{s.cluster.API}, since, s.volume.GetId(), from) {
				if errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrUnsupported) {
					complete = false
					break
				}
				if !yield(backup.Change{Offset: r.GetOffset(), Length: r.GetLength(), Zero: r.GetZero()}, err) || err != nil {
					return
				}
				at = r.GetOffset() + r.GetLength()
			}
			if complete {
				return
			}
		}
		for r, err := range s.ranges(at) {
			if (since != "" || !r.Zero) && !yield(r, err) {
				return
			}
		}
	}
}

// boundedDiffer gives each page its own deadline.
type boundedDiffer struct{ api client.Differ }

func (b boundedDiffer) DiffSnapshots(ctx context.Context, in *metapb.DiffSnapshotsRequest, _ ...grpc.CallOption) (*metapb.DiffSnapshotsResponse, error) {
	return call(ctx, b.api.DiffSnapshots, in)
}
