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
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
