package image

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/index"
)

// SetChecksums turns verification and maintenance of checksums on or off. No other operation may be
// running. Turning them on is durable.
func (i *Image) SetChecksums(on bool) error {
	return i.handle.Do(func() error { return i.content.SetChecksums(on) })
}

// CheckpointEvery is the interval at which a disk's owner calls Image.Checkpoint.
const CheckpointEvery = 30 * time.Second

// Checkpoint makes the checksums durable. It clears the stale bits and the spare dirty bits that
// the recovery budget does not keep. After ErrNoSpace, all bits stay set.
func (i *Image) Checkpoint() error {
	return i.handle.Operation("checkpoint of volume "+i.handle.Name, func() error {
		i.handle.DirtyBits.EndPeriod()
		if err := i.content.Checkpoint(index.AgedRegions); err != nil {
			return err
		}
		return i.handle.DirtyBits.WithdrawUnkept()
	})
}

// Suspect reports whether a crash has left checksums uncertain, in regions that are marked behind.
func (i *Image) Suspect() bool { return i.handle.DirtyBits.Suspect() }

// Stale lists, in order, the regions whose checksums a crash would make uncertain now.
func (i *Image) Stale() (list []block.ExtentMarks) { return i.handle.DirtyBits.Stale() }

// RecentlyStale is Stale without the regions that only the recovery budget keeps marked, which can
// be the whole volume.
func (i *Image) RecentlyStale() []block.ExtentMarks { return i.handle.DirtyBits.RecentlyStale() }
