package image

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// RemoveClones deletes the files of aborted clones. It can be slow.
func (i *Image) RemoveClones() {
	if i.handle.Enter() == nil {
		defer i.handle.Leave()
		i.RemoveAborted()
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

// Adopt is a Fill with the content of another snapshot on this disk, for the blocks that are
// unchanged in m. It marks those that it could not take as AssumeChanged. It reads no data if the
// other snapshot is the next newer one, and so does not notice its damage. ErrUnsupported: the two
// are not logged snapshots of one chain.
func (i *Image) Adopt(from *Image, m *block.ChangeMap, seq block.Sequence) error {
	return i.handle.Operation(fmt.Sprintf("fill volume %s from volume %s", i.handle.Name, from.handle.Name), func() error {
		return i.content.Adopt(from.content, m, seq)
	})
}
