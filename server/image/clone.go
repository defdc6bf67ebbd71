package image

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// StartClone starts a snapshot or clone on this disk, with the current contents of c's extent groups;
// Finish completes it. It waits for no sync. From then on a write clones its region first. It
// aborts any clone of this image in progress. ErrUnavailable: a write is in progress.
// ErrInvalid: c does not fit this volume.
func (i *Image) StartClone(c block.Clone) error {
	what := fmt.Sprintf("clone volume %s into %s", i.handle.Name, c.Volume)
	return i.handle.Operation(what, func() error { return i.copier.StartClone(c) })
}

// Finish returns the function that completes the latest attempt to clone the image into a volume, even
// if another attempt starts before its call. That function returns when the clone is durable and
// independent of this image. It can be repeated, even after success. If its context ends, the clone
// stays in progress. ErrStale: no clone is in progress, or it was aborted. Any other error has
// aborted the clone.
func (i *Image) Finish(volume block.VolumeID) func(context.Context) error {
	return i.copier.Finisher(volume)
}

// AbortClone aborts the clone into a volume unless it is complete. It does not block; RemoveClones
// deletes the partial files.
func (i *Image) AbortClone(volume block.VolumeID) { i.copier.Abort(volume) }

// RemoveClones deletes the files of aborted clones. It can be slow.
func (i *Image) RemoveClones() {
	if i.handle.Enter() == nil {
		defer i.handle.Leave()
		i.copier.RemoveClones()
	}
}
