package controller

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// Restorer is a VolumeService that honours Wish.Restore. CreateVolume returns at once, and the
// volume cannot be attached until its Restore is finished.
type Restorer interface {
	VolumeService
	// RestoresBackups only marks the implementation.
	RestoresBackups()
}

// Backup names a backup in one of the servers' targets. It is zero for none.
type Backup struct{ Target, ID string }

func (b Backup) String() string { return fmt.Sprintf("backup %q of target %q", b.ID, b.Target) }

// Restore is the state of an unfinished restore. It is zero once the volume can be used.
type Restore struct {
	Running bool
	Percent int
	Problem string // why it makes no progress, if known
	Failed  bool   // with Problem: no retry can succeed
}

// mayRestore checks a request that names a backup.
func (c *Controller) mayRestore(w Wish, hasSource bool) error {
	if hasSource {
		return fmt.Errorf("%w: the StorageClass restores %s, so the claim cannot also have a data source: use another class", block.ErrInvalid, w.Restore)
	}
	if _, ok := c.volumes.(Restorer); !ok {
		return fmt.Errorf("%w: parameter %q is not supported by this volume service", block.ErrInvalid, restoreBackupKey)
	}
	return nil
}

// restoringError reports an unfinished restore. Its code, ABORTED, makes external-provisioner
// repeat the call even after the claim is deleted, so the volume is not leaked.
func restoringError(message string) error { return text.Error(driver.ErrPending, message) }

// restored returns nil once a volume may be offered. It deletes a volume whose restore has failed,
// because a final error tells the caller that no volume exists.
func (c *Controller) restored(ctx context.Context, v Volume, from Backup) error {
	r := v.Restore
	switch {
	case !r.Running:
		return nil
	case r.Problem == "":
		return restoringError(fmt.Sprintf("restoring %s: %d%% done", from, r.Percent))
	case !r.Failed:
		return restoringError(fmt.Sprintf("restoring %s: waiting at %d%%: %s", from, r.Percent, r.Problem))
	}
	if err := c.volumes.DeleteVolume(ctx, v.ID); err != nil {
		return restoringError(fmt.Sprintf("restoring %s failed: %s; the incomplete volume is not deleted yet: %v", from, r.Problem, err))
	}
	return fmt.Errorf("%w: restoring %s failed, and the incomplete volume was deleted: %s", block.ErrPrecondition, from, r.Problem)
}
