package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// setChecksums turns verification and maintenance of checksums on or off.
func (i *plain) setChecksums(on bool) error {
	i.mode.Lock()
	defer i.mode.Unlock()
	if err := i.index.setSumming(on); err != nil {
		return err
	}
	i.sums.setOn(on)
	return nil
}

// canReconcile reports whether a primary can safely repair bad blocks by comparing replicas. Without
// checksums, it might copy a bad block that can be read to the others.
func (i *plain) canReconcile(chain.Damage) bool { return i.sums.on() }

// checkpoint makes the checksums durable, and clears the selected stale bits. On a full disk, those of
// idleExtents stay set, which is safe.
func (i *plain) checkpoint(which selection) error {
	err := i.index.checkpoint(which, imageFiles{i})
	if which == idleExtents && errors.Is(err, block.ErrNoSpace) {
		return nil
	}
	return err
}

// imageFiles gives a checkpoint the files of an image.
type imageFiles struct{ image *plain }

func (f imageFiles) writePages(load []int64) error {
	if err := f.image.sums.touch(load); err != nil {
		return err
	}
	return f.image.sums.flushAll()
}

func (f imageFiles) syncData() error { return f.image.sync() }

func (f imageFiles) syncPages() error { return f.image.sums.sync() }
