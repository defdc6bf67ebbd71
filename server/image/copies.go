package image

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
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

// replace calls install with the lock of the clone's volume, once that has no image, unless may
// returns an error. An existing image must come from an earlier attempt, because the volume is not
// used until an attempt has succeeded.
func (d *Disk) replace(c block.Clone, aborted <-chan struct{}, may func() error, install func(*volume.Entry) error) error {
	h := d.place(c.Volume)
	select {
	case h.mu <- struct{}{}:
	case <-aborted: // the lock's holder may be waiting for the source to close
		return may()
	}
	defer h.mu.Unlock()
	defer h.backlog.ExamineAll()
	if err := may(); err != nil {
		return err
	}
	if h.Exists.Load() {
		before, err := h.peek()
		if err == nil && before.Sealed() {
			return fmt.Errorf("%w: disk %s already has a used replica of the volume: the metadata service must have been "+
				"restored from an older backup; restore a newer one",
				block.ErrPrecondition, d.device.Name)
		}
		if err == nil && before.Generation >= c.Generation {
			return fmt.Errorf("%w: disk %s has the volume at generation %d", block.ErrStale, d.device.Name, before.Generation)
		}
		if err != nil && !errors.Is(err, block.ErrCorrupt) {
			return err
		}
		if err := d.putAside(h, c.Volume, "left over from an unfinished snapshot or clone"); err != nil {
			return err
		}
		defer func() { _ = d.device.Purge(c.Volume) }() // on failure, the collector purges it later
	}
	return install(&h.Entry)
}

// peek returns an image's header, or the errors of an open. It opens no logged snapshot, which
// would wait for its source's lock. Called with the holder's lock.
func (h *holder) peek() (index.Header, error) {
	if h.img.Load() == nil {
		if stored, err := index.PeekHeader(h.disk.device, h.ID.String()); err != nil || stored.Link.Layer != 0 {
			return stored, err
		}
	}
	img, err := h.open()
	if err != nil {
		return index.Header{}, err
	}
	return img.handle.Headers.Current(), nil
}

// Fill executes f and returns the blocks that it had to write; see block.Fill. relatives lists the
// volumes that may have equal blocks, the most likely first. They need not be on this disk, and may
// change at any time. Fill takes its own space credit, and is durable after the next Sync. It
// returns the errors of Reserve and Execute.
func (i *Image) Fill(f *block.Fill, relatives []block.VolumeID) (written block.BlockSet, err error) {
	return i.copier.Fill(f, relatives)
}

// Offer is a Fill that knows only the XXH64 of each block under seed, and ignores f.Data. It
// returns the blocks that this disk does not have, which the caller must then pass to Fill.
func (i *Image) Offer(f *block.Fill, seed uint64, sums []uint64, relatives []block.VolumeID) (missing block.BlockSet, err error) {
	return i.copier.Offer(f, seed, sums, relatives)
}

// Adopt is a Fill with the content of another snapshot on this disk, for the blocks that are
// unchanged in m. It marks those that it could not take as AssumeChanged. It reads no data if the
// other snapshot is the next newer one, and so does not notice its damage. ErrUnsupported: the two
// are not logged snapshots of one chain.
func (i *Image) Adopt(from *Image, m *block.ChangeMap, seq block.Sequence) error {
	return i.handle.Operation(fmt.Sprintf("fill volume %s from volume %s", i.handle.Name, from.handle.Name), func() error {
		return i.content.Adopt(from.content, m, seq)
	})
}
