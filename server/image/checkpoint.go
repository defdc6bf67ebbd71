package image

import (
	"errors"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// CheckpointEvery is the interval at which a disk's owner calls Image.Checkpoint.
const CheckpointEvery = 30 * time.Second

// Checkpoint makes the checksums durable. It clears the stale bits and the spare dirty bits that
// the recovery budget does not keep. After ErrNoSpace, all bits stay set.
func (i *Image) Checkpoint() error {
	return i.operation("checkpoint of volume "+i.name, func() error {
		i.index.endPeriod()
		if err := i.checkpoint(agedRegions); err != nil {
			return err
		}
		if err := i.storeTrust(); err != nil {
			return err
		}
		return i.index.withdrawUnkept()
	})
}

// checkpoint makes the checksums durable, and clears the selected stale bits.
func (i *Image) checkpoint(which selection) error { return i.index.checkpoint(which, imageFiles{i}) }

// imageFiles gives a checkpoint the files of an image.
type imageFiles struct{ image *Image }

func (f imageFiles) writePages(load []int64) error {
	if err := f.image.sums.touch(load); err != nil {
		return err
	}
	return f.image.sums.flushAll()
}

func (f imageFiles) syncData() error  { return f.image.sync() }
func (f imageFiles) syncPages() error { return f.image.sums.sync() }

// clearIdleStaleBits clears the stale bits of idle extents. On a full disk they stay set, which is
// safe.
func (i *Image) clearIdleStaleBits() error {
	if err := i.checkpoint(idleExtents); !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	return nil
}
