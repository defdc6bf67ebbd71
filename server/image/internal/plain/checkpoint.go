package plain

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/index"
)

// SetChecksums turns verification and maintenance of checksums on or off.
func (i *Image) SetChecksums(on bool) error {
	i.mode.Lock()
	defer i.mode.Unlock()
	if err := i.Index.SetSumming(on); err != nil {
		return err
	}
	i.Sums.SetOn(on)
	return nil
}

// CanReconcile reports whether a primary can safely repair bad blocks by comparing replicas.
// Without checksums, it might copy a bad block that can be read to the others.
func (i *Image) CanReconcile(chain.Damage) bool { return i.Sums.On() }

// Checkpoint makes the checksums durable, and clears the selected stale bits. On a full disk, those
// of IdleExtents stay set, which is safe.
func (i *Image) Checkpoint(which index.Selection) error {
	err := i.Index.Checkpoint(which, i.writePages, i.Sync, i.Sums.Sync)
	if which == index.IdleExtents && errors.Is(err, block.ErrNoSpace) {
		return nil
	}
	return err
}

func (i *Image) writePages(load []int64) error {
	if err := i.Sums.Touch(load); err != nil {
		return err
	}
	return i.Sums.FlushAll()
}
