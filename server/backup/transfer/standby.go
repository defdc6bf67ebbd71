package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client/remote"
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

const (
	// targetCheckLimit is how long an unreachable target can delay a promotion.
	targetCheckLimit = 30 * time.Second
	// searchWaitLimit is how long a promotion waits for the standby to begin its next round.
	searchWaitLimit = 2 * time.Minute
	catchUpPoll     = 200 * time.Millisecond
)

// CatchUp returns once a standby has the newest data in its target, so that it can be promoted.
// ErrPrecondition: it will not get that data soon, or the target cannot show what is newest.
func (c Cluster) CatchUp(ctx context.Context, v *metapb.Volume) error {
	s := v.Standby()
	if s.GetApplied() == nil || s.GetStopped() || v.GetLoad().GetSuspended() { // Promote knows what to do
		return nil
	}
	target := remote.Target{API: c.API, Name: v.GetLoad().GetTarget()}
	limited, cancel := context.WithTimeout(ctx, targetCheckLimit)
	defer cancel()
	own, err := target.Find(limited, remote.VolumeIDPrefix+s.GetSourceId())
	if err != nil {
		return cmp.Or(ctx.Err(), staleError(v, fmt.Errorf("target %q cannot be listed (%v)", target.Name, err)))
	}
	if claim := v.GetClaim().Text(); claim != "" {
		ofClaim, err := target.Find(ctx, claim)
		if err = cmp.Or(err, CheckRivals(v, backup.History(append(ofClaim, own...), claim))); err != nil {
			return staleError(v, err)
		}
	}
	newer := Unapplied(s, own)
	if err := Unusable(target.Name, newer); err != nil {
		return staleError(v, err)
	}
	for _, b := range slices.Backward(newer) {
		if b.State == backup.Finished {
			return c.awaitApplied(ctx, v.GetId(), b)
		}
	}
	// Retention keeps the newest backup. So a list without it is of an emptied or another target.
	if !slices.ContainsFunc(own, func(b backup.Backup) bool { return b.ID == s.GetApplied().GetBackup() }) {
		return staleError(v, fmt.Errorf("target %q has neither its backup nor a newer one", target.Name))
	}
	return nil
}

// Unapplied returns the backups of a standby's source that are newer than the applied one, after
// the unreadable ones.
func Unapplied(s *metapb.Standby, ofSource []backup.Backup) []backup.Backup {
	applied := backup.Backup{ID: s.GetApplied().GetBackup(), Snapshot: backup.Snapshot{VolumeID: s.GetSourceId()}}
	if round := s.GetApplied(); round != nil {
		applied.TakenAt, applied.Position = time.Unix(0, round.GetTakenAt()), positionOf(round.GetPosition())
	}
	return backup.After(ofSource, applied)
}

// Unusable returns an error if an incomplete or unreadable backup may be newer than all finished
// ones of a list. Unreadable ones come first, since their time is unknown.
func Unusable(target string, newer []backup.Backup) error {
	for _, b := range slices.Backward(newer) {
		switch b.State {
		case backup.Finished:
			return nil
		case backup.Incomplete:
			return fmt.Errorf("backup %s is incomplete, so it is not applied: repair the source, and back it up again", b.ID)
		case backup.Unreadable:
			return fmt.Errorf("backup %s is unreadable, and may be the newest: check it with `gabion backup verify %[1]s --target %s`, or delete it (%s)",
				b.ID, target, b.Problem)
		case backup.Unfinished:
		}
	}
	return nil
}

// CheckRivals returns an error if the history of a standby's claim shows that another volume may
// have replaced its source.
func CheckRivals(standby *metapb.Volume, history []succession.Backup) error {
	claim, source, volumes := standby.GetClaim().Text(), standby.Standby().GetSourceId(), succession.Of(history)
	if rivals := volumes.Rivals(source); len(rivals) > 0 {
		return fmt.Errorf("claim %s has backups of volume %s, which may have replaced the source: create a standby of that volume, or stop and delete its backups",
			claim, rivals[len(rivals)-1].ID)
	}
	if slices.ContainsFunc(volumes, func(v succession.Volume) bool { return v.ID == source && v.Lost }) {
		return fmt.Errorf("claim %s has passed from the source to another volume: back that up, and create a standby of it", claim)
	}
	return nil
}

// awaitApplied waits until a standby has a backup, or a later one.
func (c Cluster) awaitApplied(ctx context.Context, id string, b backup.Backup) error {
	idleSince := time.Now()
	for first := true; ; first = false {
		r, err := c.volume(ctx, id)
		v := r.GetVolume()
		s := v.Standby()
		switch {
		case err != nil || s == nil || s.GetStopped() || len(Unapplied(s, []backup.Backup{b})) == 0:
			return err
		case v.GetLoad().GetFailure() != "":
			return staleError(v, fmt.Errorf("it is failing, and will retry backup %s: repeat the command when `gabion standby list` shows that (%s)", b.ID, v.GetLoad().GetFailure()))
		case s.GetApplying() != nil:
			idleSince = time.Now()
		case time.Duration(s.GetInterval()) >= searchWaitLimit || time.Since(idleSince) > searchWaitLimit:
			return staleError(v, fmt.Errorf("it searches every %v, and has not found backup %s yet: wait until `gabion standby list` shows it", time.Duration(s.GetInterval()), b.ID))
		}
		if first {
			c.noticef("waiting for the standby to apply backup %s; --allow-stale promotes it without that", b.ID)
		}
		if !wait.Sleep(ctx, catchUpPoll) {
			return ctx.Err()
		}
	}
}

func staleError(v *metapb.Volume, why error) error {
	return fmt.Errorf("%w: standby %q may lack the newest data: %v; to promote it with backup %s, run `gabion standby promote %s --allow-stale`",
		block.ErrPrecondition, v.GetName(), why, v.Standby().GetApplied().GetBackup(), v.GetId())
}
