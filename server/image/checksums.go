package image

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
)

// SetChecksums turns verification and maintenance of checksums on or off. No other operation may be
// running. Turning them on is durable.
func (i *Image) SetChecksums(on bool) error {
	return i.handle.Do(func() error { return i.content.SetChecksums(on) })
}

// CheckpointEvery is the interval at which a disk's owner calls Image.Checkpoint.
const CheckpointEvery = 30 * time.Second

// Checkpoint makes the checksums durable. It clears the stale bits and the spare dirty bits that
// the recovery budget does not keep, and frees the zeros of logs that have stopped. After ErrNoSpace, all
// bits stay set.
func (i *Image) Checkpoint() error {
	return i.handle.Operation("checkpoint of volume "+i.handle.Name, func() error {
		i.handle.DirtyBits.EndPeriod()
		if err := i.rest(false); err != nil {
			return err
		}
		if err := i.content.Checkpoint(index.AgedRegions); err != nil {
			return err
		}
		return i.handle.DirtyBits.WithdrawUnkept()
	})
}

// Suspect reports whether a crash has left checksums uncertain, in regions that are marked behind.
func (i *Image) Suspect() bool { return i.handle.DirtyBits.Suspect() }

// RecentlyStale lists, in order, the regions whose checksums a crash would make uncertain now. It
// omits those that only the recovery budget keeps marked, which can be the whole volume.
func (i *Image) RecentlyStale() []block.DirtyExtent { return i.handle.DirtyBits.RecentlyStale() }

// DefaultChecksumCache is the default memory for checksums, in bytes. It covers 50 GiB of data.
const DefaultChecksumCache = 64 << 20

// MinChecksumCache is the smallest limit that a server accepts, in bytes.
const MinChecksumCache = 256 << 10

// Integrity holds a disk's totals about checksums.
type Integrity = sums.Totals

// CacheBudget is a limit on the memory for checksums, which its open disks share evenly.
type CacheBudget = sums.Budget

// NewCacheBudget returns a budget of so many bytes; 0 selects DefaultChecksumCache.
func NewCacheBudget(bytes int64) *CacheBudget {
	if bytes <= 0 {
		bytes = DefaultChecksumCache
	}
	return sums.NewBudget(bytes)
}

// ChecksumsDirty signals that the disk's checksum cache is full and mostly dirty. Requests then
// have to write pages themselves, unless the owner calls TrimChecksums.
func (d *Disk) ChecksumsDirty() <-chan struct{} { return d.cache.Dirty() }

// TrimChecksums makes room in the checksum cache. An I/O error ends the instance.
func (d *Disk) TrimChecksums() {
	if d.device.Enter() == nil {
		defer d.device.Leave()
		_ = d.cache.Trim() // on a full disk, the pages stay dirty
	}
}

// Integrity returns the disk's totals since Open.
func (d *Disk) Integrity() Integrity {
	n := d.cache.Totals()
	n.ReadErrors = d.device.ReadErrors.Load()
	return n
}
