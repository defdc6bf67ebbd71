package transfer

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// overwritePoll is the time between two looks at a restore that the cluster runs.
const overwritePoll = 250 * time.Millisecond

// beginAttempts bounds the checks of a restore whose space other work takes before it begins. The
// first may have asked for an upper bound, and the real need may still fit.
const beginAttempts = 3

// OverwriteOptions are the settings of a restore in place.
type OverwriteOptions struct {
	Discard bool // keep no snapshot of the old content
	// Sample lets the check of a discard read only enough of the backup to estimate its space. No discard
	// may rely on such a check alone.
	Sample   bool
	Progress backup.ProgressFunc
}

// discarding reports whether a volume is being restored in place, and its old content is gone.
func discarding(v *metapb.Volume) bool {
	return v.GetOverwrite().GetRunning() && v.GetOverwrite().GetDiscarded()
}

// Overwrite restores a result of Restorable into an existing, detached volume, if that can finish; see
// raft/metadata/LOADS.md. Repeating the call resumes an unfinished restore.
func (c Cluster) Overwrite(ctx context.Context, repo *backup.Repository, b backup.Backup, v *metapb.Volume, o OverwriteOptions) (*metapb.Volume, error) {
	in := &metapb.OverwriteVolumeRequest{Load: &metapb.Load{Origin: "backup " + b.ID + " in place"}, Discard: o.Discard}
	v, err := c.beginOverwrite(ctx, repo, b, v, in, func(discard, sample bool) error {
		return c.CheckOverwrite(ctx, repo, b.ID, v.GetId(), OverwriteOptions{discard, sample, o.Progress})
	})
	if err != nil {
		return nil, err
	}
	if v.Loading() && !v.GetLoad().GetPermanent() {
		_, err = c.Fill(ctx, repo, b.ID, v, o.Progress)
	}
	switch {
	case err == nil, permanent(err), errors.Is(err, block.ErrNoSpace) && !discarding(v):
		return c.awaitOverwrite(ctx, v, o.Progress)
	case discarding(v):
		c.noticef("if volume %q is incomplete, repeat the command to resume", v.GetName())
	default:
		c.noticef("if volume %q is incomplete, repeat the command to resume, or get the old content back with `gabion snapshot revert %s %s`",
			v.GetName(), v.GetId(), v.GetOverwrite().GetSnapshotId())
	}
	return nil, err
}

// OverwriteFrom is like Overwrite for a target of the servers. They run the restore, and continue
// when the caller goes away.
func (c Cluster) OverwriteFrom(ctx context.Context, target remote.Target, b backup.Backup, v *metapb.Volume, o OverwriteOptions) (*metapb.Volume, error) {
	in := &metapb.OverwriteVolumeRequest{Load: &metapb.Load{Target: target.Name, Backup: b.ID}, Discard: o.Discard}
	v, err := c.beginOverwrite(ctx, target, b, v, in, func(discard, sample bool) error {
		return target.Check(ctx, &metapb.BackupJob_Check{VolumeId: v.GetId(), BackupId: b.ID, Discard: discard, Sample: sample}, o.Progress)
	})
	if err != nil {
		return nil, err
	}
	return c.awaitOverwrite(ctx, v, o.Progress)
}

// beginOverwrite completes a request, and sends it if check passes or the restore is running already.
func (c Cluster) beginOverwrite(ctx context.Context, repo catalogue, b backup.Backup, v *metapb.Volume, in *metapb.OverwriteVolumeRequest,
	check func(discard, sample bool) error,
) (*metapb.Volume, error) {
	err := fits(b, v.GetSize(), v.GetPolicy())
	if err != nil {
		return nil, err
	}
	resumes := v.GetOverwrite().GetRunning() && v.GetLoad().Content() == in.GetLoad().Content()
	in.VolumeId, in.SnapshotId = v.GetId(), block.NewUUID().String()
	for attempt := range beginAttempts {
		if !resumes || in.GetDiscard() {
			if err = check(in.GetDiscard(), in.GetDiscard() && attempt > 0); err != nil {
				break
			}
		}
		if in.GetDiscard() { // retention spares a backup only once its restore has begun
			if _, err = Restorable(ctx, repo, b.ID); err != nil {
				break
			}
		}
		if v, err = call(ctx, c.API.OverwriteVolume, in); !errors.Is(err, block.ErrNoSpace) {
			break
		}
	}
	if !in.GetDiscard() && (errors.Is(err, block.ErrNoSpace) || errors.Is(err, block.ErrPrecondition)) {
		err = withAlternative(err, check(true, true))
	}
	return v, err
}

// awaitOverwrite waits until a volume has the backup's content, or has been rolled back.
func (c Cluster) awaitOverwrite(ctx context.Context, begun *metapb.Volume, report backup.ProgressFunc) (*metapb.Volume, error) {
	for failure := ""; ; wait.Sleep(ctx, overwritePoll) {
		r, err := c.volume(ctx, begun.GetId())
		v := r.GetVolume()
		switch o, load := v.GetOverwrite(), v.GetLoad(); {
		case err != nil:
			return nil, err
		case o.GetSnapshotId() != begun.GetOverwrite().GetSnapshotId():
			return nil, takenOver(v)
		case load.GetSuspended():
			return nil, suspended(v)
		case v.GetRevert().GetPending():
		case o.GetFailure() != "":
			return nil, fmt.Errorf("%w: the restore of volume %q was rolled back: %s", block.ErrPrecondition, v.GetName(), o.GetFailure())
		case !o.GetRunning():
			return v, nil
		case o.GetDiscarded() && load.GetPermanent():
			return nil, fmt.Errorf("%w: the restore of volume %q failed, and its old content was discarded: restore another backup with --discard, or delete the volume (%s)",
				block.ErrPrecondition, v.GetName(), load.GetFailure())
		case load.GetFailure() == "" || load.GetFailure() == failure:
		case load.GetPermanent():
			failure = load.GetFailure()
			c.noticef("waiting for the cluster to revert the volume to snapshot %s: %s", o.GetSnapshotId(), failure)
		default:
			failure = load.GetFailure()
			c.noticef("the cluster will try again: %s", failure)
		}
		if err := report.Report(backup.Progress{Offset: v.Loaded(), Size: v.GetSize(), Data: max(v.Loaded()-begun.Loaded(), 0)}); err != nil {
			return nil, err
		}
	}
}

// checkConsumer is the same for all checks, so that one ends the attachment of a killed one.
const checkConsumer = "gabion-restore-check"

// DiscardableError is the refusal of a restore in place that would be accepted with Discard.
type DiscardableError struct{ error }

func (e DiscardableError) Unwrap() error { return e.error }

// withAlternative adds to a refusal the result of the check with Discard.
func withAlternative(refusal, discarding error) error {
	switch {
	case discarding == nil:
		return DiscardableError{refusal}
	case discarding.Error() == refusal.Error():
		return refusal
	}
	return fmt.Errorf("%w; discarding the old content is refused too: %v", refusal, discarding)
}

// CheckOverwrite returns why a restore in place could not finish, or nil. It changes nothing.
func (c Cluster) CheckOverwrite(ctx context.Context, repo *backup.Repository, id, volumeID string, o OverwriteOptions) error {
	now, err := c.volume(ctx, volumeID)
	for _, a := range now.GetAttachments() {
		if a.GetNode() == checkConsumer && !(a.GetRevoking() && o.Discard) {
			err = c.end(ctx, a)
		}
	}
	if err != nil {
		return err
	}
	if o.Discard {
		return c.checkDiscarding(ctx, repo, id, now, o)
	}
	return c.checkKeeping(ctx, repo, id, now.GetVolume(), stayingAt(0, o.Progress))
}

func (c Cluster) checkKeeping(ctx context.Context, repo *backup.Repository, id string, v *metapb.Volume, report backup.ProgressFunc) error {
	r, err := c.newReservation(ctx, v, metapb.ReserveSpaceRequest_KEEPING)
	if err != nil {
		return err
	}
	settled := time.Now().Add(2 * reportLag)
	err = r.admit(ctx, func(e *backup.Estimate) error {
		o := backup.UpdateOptions{Progress: report}
		if e.Every == 0 && !v.Preallocated() {
			return repo.Estimate(ctx, id, nil, o, e)
		}
		d, err := c.open(ctx, v.GetId(), checkConsumer, true)
		if err != nil {
			return err
		}
		defer d.abandon(ctx)
		return repo.Estimate(ctx, id, mirror{d}, o, e)
	})
	if err == nil && !r.loose { // space is tight, and the reports may lack the volume's last changes
		wait.Sleep(ctx, time.Until(settled))
		err = r.await(ctx, 0, 0)
	}
	if errors.Is(err, block.ErrNoSpace) {
		return fmt.Errorf("beside a snapshot of its old content, %w", err)
	}
	return err
}

// checkDiscarding always reads chunks, because no rollback can follow if the backup is damaged.
func (c Cluster) checkDiscarding(ctx context.Context, repo *backup.Repository, id string, v *metapb.GetVolumeResponse, o OverwriteOptions) error {
	b, err := Restorable(ctx, repo, id)
	if err != nil {
		return err
	}
	r, err := c.newReservation(ctx, v.GetVolume(), metapb.ReserveSpaceRequest_DISCARDING)
	if err != nil {
		return err
	}
	if err := repo.CheckPresent(ctx, id, o.Progress); err != nil {
		return err
	}
	estimate := func(e *backup.Estimate) error {
		return repo.Estimate(ctx, id, nil, backup.UpdateOptions{Progress: o.Progress}, e)
	}
	// The sample comes first, so that a backup that does not fit is not refused only after hours.
	for _, every := range slices.Compact([]int64{sampleEvery(b.Data), readBeforeDiscard(b, v, o.Sample)}) {
		if err := r.admitSample(ctx, estimate, every); err != nil {
			return err
		}
	}
	return nil
}

// readBeforeDiscard returns the Estimate.Every of a discard's check. The check reads everything unless
// the volume has nothing to lose. A disk that has failed may return, so its replica counts until the
// disk is removed.
func readBeforeDiscard(b backup.Backup, v *metapb.GetVolumeResponse, sample bool) int64 {
	hasContent := !discarding(v.GetVolume()) && slices.ContainsFunc(v.GetPlaces(), func(p *metapb.Place) bool { return p.GetNode() != "" })
	if b.Suspect || hasContent && !sample {
		return 1
	}
	return sampleEvery(b.Data)
}
