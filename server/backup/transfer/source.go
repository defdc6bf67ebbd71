package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// source is an attached snapshot as a backup.Source.
type source struct{ *device }

// contentID stands for the bytes of a snapshot. Accepting a loss can change those bytes. It also
// raises the cache epoch, so any epoch but the first is part of the id.
func contentID(snapshot *metapb.Volume) string {
	if snapshot.GetCacheEpoch() <= 1 {
		return snapshot.GetId()
	}
	return fmt.Sprintf("%s@%d", snapshot.GetId(), snapshot.GetCacheEpoch())
}

// snapshotOf returns the id that a content id was made from.
func snapshotOf(contentID string) string {
	id, _, _ := strings.Cut(contentID, "@")
	return id
}

// takenAt returns the point in time that a snapshot shows.
func takenAt(snapshot *metapb.Volume) time.Time {
	return time.Unix(0, snapshot.GetSource().GetTakenAt()).UTC()
}

// describe returns what a backup records about the source.
func (s source) describe(ctx context.Context) (backup.Snapshot, error) {
	v, p, from := s.volume, s.volume.GetPolicy(), s.volume.GetSource()
	group := from.GetGroup()
	about := backup.Snapshot{
		ClusterID: s.clusterID, VolumeID: from.GetVolumeId(), VolumeName: from.GetVolumeName(),
		SnapshotID: contentID(v), SnapshotName: v.GetName(), TakenAt: takenAt(v), Flushed: from.GetFlush().Succeeded(),
		Size: v.GetSize(), BlockSize: int(p.GetBlockSize()), Encrypted: p.GetEncrypted(),
		FSType: p.GetFsType(), FormatState: strings.ToLower(v.GetFormat().String()),
		GroupID: group.GetId(), GroupName: group.GetName(), GroupSize: int(group.GetSize()), GroupOmitted: len(group.GetOmitted()),
		Place: succession.Place{Position: positionOf(v.GetCreated())},
	}
	owner, err := s.live(ctx)
	if err != nil {
		return about, err
	}
	about.ClaimNamespace, about.ClaimName = owner.GetClaim().GetNamespace(), owner.GetClaim().GetName()
	if state := owner.GetClaimState(); state.GetDisplaced() {
		about.FormerClaim = state.GetFormer().Text()
	}
	about.Origin = originOf(owner, about.Position)
	about.Policy = backup.SettingsOf(cmp.Or(owner.Wanted(), p).Flags()) // a snapshot's policy has no schedules
	return about, nil
}

func positionOf(p *metapb.Position) succession.Position {
	return succession.Position{Epoch: p.GetEpoch(), Index: p.GetIndex()}
}

// originOf returns the origin of a volume's snapshot, which knows nothing of what happened after its
// position. It is zero for a purged volume, which is nil.
func originOf(v *metapb.Volume, snapshot succession.Position) succession.Origin {
	if v == nil {
		return succession.Origin{}
	}
	origin := succession.Origin{CreatedAt: time.Unix(0, v.GetCreatedAt()).UTC(), ClonedFrom: cmp.Or(v.GetFamily(), v.GetSource().GetVolumeId())}
	l := v.GetLoad()
	if v.GetOverwrite().GetRunning() {
		l = v.GetOverwrite().GetEarlierLoad()
	}
	if l != nil { // it must not pass for a volume that began empty
		origin.RestoredFrom = cmp.Or(l.BackupID(), l.GetStandby().GetApplied().GetBackup(), succession.UnknownSource)
	}
	for _, r := range v.GetRestorations() {
		if positionOf(r.GetFinished()).Compare(snapshot) < 0 && !backup.IsOfVolume(r.GetBackup(), v.GetId()) {
			origin.OverwrittenFrom = r.GetBackup()
		}
	}
	given := v.GetClaimState().GetGiven()
	claimed := positionOf(cmp.Or(given, v.GetCreated()))
	if v.GetClaim() != nil && v.GetBinding() != metapb.Volume_AWAITS_CLAIM && claimed.Compare(snapshot) < 0 {
		origin.Claimed, origin.Given, origin.Bound = claimed, given != nil, v.GetClaimState().GetUid() != ""
	}
	return origin
}

// Comparable implements backup.Source.
func (s source) Comparable(ctx context.Context, since string) (bool, error) {
	r, err := s.cluster.volume(ctx, snapshotOf(since))
	if !errors.Is(err, block.ErrNotFound) {
		base := r.GetVolume()
		return base.GetSnapshot() && base.GetRecovery() == nil && contentID(base) == since, err
	}
	live, err := s.live(ctx)
	return s.volume.GetSource().GetBaseline() != nil && live.BaselineOf(since) != nil, err
}

// live returns the volume that the snapshot was taken of, or nil if that was purged.
func (s source) live(ctx context.Context) (*metapb.Volume, error) {
	r, err := call(ctx, s.cluster.API.GetVolume, &metapb.GetVolumeRequest{Volume: byID(s.volume.GetSource().GetVolumeId()), OrDeleted: true})
	if errors.Is(err, block.ErrNotFound) {
		return nil, nil
	}
	return r.GetVolume(), err
}

// Changes implements backup.Source. If the base disappears or changes, the rest of the volume
// counts as changed.
func (s source) Changes(ctx context.Context, since string, from int64) iter.Seq2[backup.Change, error] {
	return func(yield func(backup.Change, error) bool) {
		at := from
		if since != "" {
			complete := true
			for r, err := range client.Changes(ctx, differ{s, since}, snapshotOf(since), s.volume.GetId(), from) {
				if errors.Is(err, block.ErrNotFound) {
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

// differ accepts a page of changes only if the base still has the content that was backed up.
type differ struct {
	source
	since string
}

func (d differ) DiffSnapshots(ctx context.Context, in *metapb.DiffSnapshotsRequest, _ ...grpc.CallOption) (*metapb.DiffSnapshotsResponse, error) {
	page, err := call(ctx, d.cluster.API.DiffSnapshots, in)
	if err != nil {
		return nil, err
	}
	same, err := d.Comparable(ctx, d.since)
	if err == nil && !same {
		err = fmt.Errorf("%w: snapshot %s is no longer as it was backed up", block.ErrNotFound, in.GetBaseId())
	}
	return page, err
}
