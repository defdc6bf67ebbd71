package transfer

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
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
	case errors.Is(discarding, block.ErrUnsupported), discarding.Error() == refusal.Error():
		return refusal
	}
	return fmt.Errorf("%w; discarding the old content is refused too: %v", refusal, discarding)
}

// CheckOverwrite returns why a restore in place could not finish, or nil. It changes nothing.
// ErrUnsupported: the leader is too old to tell.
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
		return c.checkDiscarding(ctx, repo, id, now.GetVolume(), stayingAt(0, o.Progress))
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
func (c Cluster) checkDiscarding(ctx context.Context, repo *backup.Repository, id string, v *metapb.Volume, report backup.ProgressFunc) error {
	b, err := restorable(ctx, repo, id, Options{})
	if err != nil {
		return err
	}
	r, err := c.newReservation(ctx, v, metapb.ReserveSpaceRequest_DISCARDING)
	if err != nil {
		return err
	}
	if err := repo.CheckPresent(ctx, id, report); err != nil {
		return err
	}
	every := sampleEvery(b.Data)
	if b.Suspect {
		every = 1
	}
	return r.admitSample(ctx, func(e *backup.Estimate) error {
		return repo.Estimate(ctx, id, nil, backup.UpdateOptions{Progress: report}, e)
	}, every)
}
