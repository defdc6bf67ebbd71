package image

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// Cut starts a snapshot or clone on this disk, with the current contents of c's extent groups;
// FinishCut completes it. It waits for no sync. From then on a write clones its region first. It
// aborts any clone of this image in progress. ErrUnavailable: a write is in progress.
// ErrInvalid: c does not fit this volume.
func (i *Image) Cut(c block.Cut) error {
	what := fmt.Sprintf("clone volume %s into %s", i.handle.Name, c.Volume)
	return i.handle.Operation(what, func() error { return i.copier.StartClone(c) })
}

// FinishCut returns when the clone that Cut started is complete, durable and independent of this
// image. It can be repeated, even after success. If ctx ends, the clone stays in progress.
// ErrStale: no clone is in progress, or it was aborted. Any other error has aborted it.
func (i *Image) FinishCut(ctx context.Context, volume block.VolumeID) error {
	return i.Finish(volume)(ctx)
}

// Finish returns a FinishCut that is bound to the latest attempt, even if another attempt starts
// before the returned function is called.
func (i *Image) Finish(volume block.VolumeID) func(context.Context) error {
	return i.copier.Finisher(volume)
}

// EndCut aborts the clone into a volume unless it is complete. It does not block; RemoveCuts
// deletes the partial files.
func (i *Image) EndCut(volume block.VolumeID) { i.copier.Abort(volume) }

// RemoveCuts deletes the files of aborted clones. It can be slow.
func (i *Image) RemoveCuts() {
	if i.handle.Enter() == nil {
		defer i.handle.Leave()
		i.copier.RemoveClones()
	}
}
