package transfer

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Follow names what a standby follows.
type Follow struct {
	Target   string
	Source   string // as the user gave it
	Interval time.Duration
}

// CreateStandby creates a standby of the current one among the volumes of some backups. The backups,
// oldest first, supply the size, block size, encryption, file system and claim.
func (c Cluster) CreateStandby(ctx context.Context, f Follow, backups []backup.Backup, in *metapb.CreateVolumeRequest) (*metapb.Volume, error) {
	b, err := f.newest(backups)
	if err != nil {
		return nil, err
	}
	if in, err = requestFor(b, in); err != nil {
		return nil, err
	}
	if b.ClaimName != "" { // so that a restore by claim name finds the backups of the promoted volume
		in.Claim = &metapb.Claim{Namespace: b.ClaimNamespace, Name: b.ClaimName}
	}
	in.Load = &metapb.Load{Target: f.Target, Standby: &metapb.Standby{SourceId: b.VolumeID, SourceName: b.VolumeName, Interval: int64(f.Interval)}}
	v, err := call(ctx, c.API.CreateVolume, in)
	if err == nil && !v.Loading() {
		return nil, fmt.Errorf("%w: volume %q has been promoted, and never follows again: choose another name", block.ErrExists, v.GetName())
	}
	return v, err
}

// newest returns the newest finished backup of the one volume that has the source's current data.
func (f Follow) newest(backups []backup.Backup) (backup.Backup, error) {
	volumes := backup.VolumesOf(backups)
	// A test of a restore in another cluster looks like a move, so only the user can tell. Nor does
	// descent decide between a claim and a volume that is named like it.
	elsewhere := slices.ContainsFunc(volumes, func(v succession.Volume) bool { return v.Last.Cluster != volumes[0].Last.Cluster })
	ofClaim := func(b backup.Backup) bool { return b.Claim() == f.Source }
	namesake := func(b backup.Backup) bool { return b.VolumeName == f.Source && !ofClaim(b) }
	if !elsewhere && (!slices.ContainsFunc(backups, ofClaim) || !slices.ContainsFunc(backups, namesake)) {
		if current := volumes.Candidates(nil); len(current) > 0 { // none if it has lost its claim
			volumes = current
		}
	}
	if len(volumes) > 1 {
		return backup.Backup{}, fmt.Errorf("%w: target %q has backups of %d volumes that match %q: give the id of one: %s",
			block.ErrInvalid, f.Target, len(volumes), f.Source, volumes)
	}
	for _, b := range slices.Backward(backups) {
		if b.State == backup.Finished && b.VolumeID == volumes[0].ID {
			return b, nil
		}
	}
	return backup.Backup{}, fmt.Errorf("%w: target %q has no finished backup of %q: back the volume up first, or see `gabion backup list --target %[2]s`",
		block.ErrNotFound, f.Target, f.Source)
}

// Apply runs one round of a standby; see raft/metadata/STANDBY.md. Its caller records a failure.
func (c Cluster) Apply(ctx context.Context, repo *backup.Repository, id string, v *metapb.Volume, report backup.ProgressFunc) (*metapb.Volume, error) {
	b, err := Restorable(ctx, repo, id)
	if err != nil {
		return nil, err
	}
	if b.VolumeID != v.GetLoad().GetStandby().GetSourceId() {
		return nil, fmt.Errorf("%w: backup %s is not of the volume that %q follows", block.ErrInvalid, id, v.GetName())
	}
	if err := fits(b, b.Size, &metapb.Policy{Encrypted: v.GetPolicy().GetEncrypted(), BlockSize: v.GetPolicy().GetBlockSize()}); err != nil {
		return nil, err
	}
	l, v, err := c.begin(ctx, v)
	if err != nil || v.Standby() == nil || v.Standby().GetApplied().GetBackup() == id {
		return v, err
	}
	for range loadAttempts {
		if v, err = l.round(ctx, repo, b, report); !errors.Is(err, block.ErrCacheLost) {
			break
		}
	}
	return v, err
}

func (l *loader) round(ctx context.Context, repo *backup.Repository, b backup.Backup, report backup.ProgressFunc) (*metapb.Volume, error) {
	if err := l.evict(ctx); err != nil {
		return nil, err
	}
	round := &metapb.StandbyRound{Backup: b.ID, TakenAt: b.TakenAt.UnixNano(), Size: b.Size}
	if !b.Position.IsZero() {
		round.Position = &metapb.Position{Epoch: b.Position.Epoch, Index: b.Position.Index}
	}
	v, err := l.update(ctx, &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_ROUND, Round: round})
	if err != nil {
		return nil, err
	}
	d, err := l.connect(ctx)
	if err != nil {
		return nil, err
	}
	if err := (mirror{d}).apply(ctx, repo, v.Standby(), report); err != nil {
		d.abandon(ctx)
		return nil, err
	}
	if err := d.close(ctx); err != nil {
		return nil, err
	}
	snapshot := &metapb.UpdateLoadRequest{
		Step: metapb.UpdateLoadRequest_SNAPSHOT, VolumeId: l.volumeID, Loader: l.name,
		Round: round, CacheEpoch: v.Standby().GetApplying().GetCacheEpoch(), SnapshotId: block.NewUUID().String(),
	}
	if _, err := callClone(ctx, b.Size, l.API.UpdateLoad, snapshot); err != nil {
		return nil, err
	}
	return l.update(ctx, &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_COMMIT, SnapshotId: snapshot.GetSnapshotId()})
}

// Promote makes a standby an ordinary volume with the content of its applied backup. It needs no
// target. Repeating the call resumes it, or returns the promoted volume.
func (c Cluster) Promote(ctx context.Context, volumeID string) (*metapb.Volume, error) {
	r, err := c.volume(ctx, volumeID)
	if err != nil {
		return nil, err
	}
	stop := &metapb.UpdateLoadRequest{VolumeId: volumeID, Step: metapb.UpdateLoadRequest_STOP}
	if _, err := callClone(ctx, r.GetVolume().GetSize(), c.API.UpdateLoad, stop); err != nil { // it may check a snapshot
		return nil, err
	}
	if r, err = c.volume(ctx, volumeID); err != nil {
		return nil, err
	}
	if r.GetVolume().Loading() { // otherwise the attachments are a user's
		for _, a := range r.GetAttachments() {
			if err := c.end(ctx, a); err != nil {
				return nil, err
			}
		}
	}
	return callClone(ctx, r.GetVolume().GetSize(), c.API.UpdateLoad, &metapb.UpdateLoadRequest{VolumeId: volumeID, Step: metapb.UpdateLoadRequest_PROMOTE})
}
