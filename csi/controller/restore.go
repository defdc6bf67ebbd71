package controller

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func describeLoad(l *metapb.Load) string {
	return fmt.Sprintf("backup %q of target %q", l.GetBackup(), l.GetTarget())
}

// restoringError reports an unfinished restore. Its code, ABORTED, makes external-provisioner
// repeat the call even after the claim is deleted, so the volume is not leaked.
func restoringError(message string) error { return text.Error(driver.ErrPending, message) }

// restored returns nil once a volume may be offered. It deletes a volume whose restore has failed,
// because a final error tells the caller that no volume exists.
func (c *Controller) restored(ctx context.Context, v *metapb.Volume, requested *metapb.Load) error {
	if !v.Loading() {
		return nil
	}
	from, percent := describeLoad(requested), 100*v.Loaded()/max(v.GetSize(), 1)
	problem, failed := v.GetLoad().GetFailure(), v.GetLoad().GetPermanent()
	if v.GetLoad().GetSuspended() { // the volume may hold newer data, so only an operator may delete it
		problem, failed = fmt.Sprintf("a quorum recovery suspended the restore: see `gabion volume show %s`", v.GetId()), false
	}
	switch {
	case problem == "":
		return restoringError(fmt.Sprintf("restoring %s: %d%% done", from, percent))
	case !failed:
		return restoringError(fmt.Sprintf("restoring %s: waiting at %d%%: %s", from, percent, problem))
	}
	if err := c.delete(ctx, v); err != nil {
		return restoringError(fmt.Sprintf("restoring %s failed: %s; the incomplete volume is not deleted yet: %v", from, problem, err))
	}
	return fmt.Errorf("%w: restoring %s failed, and the incomplete volume was deleted: %s", block.ErrPrecondition, from, problem)
}
