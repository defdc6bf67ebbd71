package image

import (
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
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

// Fetch reads a range and describes each of its blocks in found. It also copies the blocks to their
// places in data, unless data is nil. With checksums off, all readable blocks are Unchecked. Fetch
// reports single blocks as Unreadable only while the rest of the device works; otherwise it returns
// the errors of ReadAt.
func (i *Image) Fetch(q block.Inspection, found []block.Inspected, data []byte) error {
	if err := i.handle.Enter(); err != nil {
		return err
	}
	defer i.handle.Leave()
	if err := i.handle.CheckRead("inspect", q.Offset, q.Length); err != nil {
		return err
	}
	if q.Offset%grid.Grain != 0 || q.Length > block.MaxFill || int64(len(found))*grid.Grain != q.Length || data != nil && int64(len(data)) != q.Length {
		return i.handle.ErrorAt("inspect", q.Offset, q.Length, fmt.Errorf("%w: the range is not %d whole blocks", block.ErrInvalid, len(found)))
	}
	err := i.content.Fetch(q, found, data)
	if noted := &i.handle.Entry.Losses; err == nil && len(noted.Get().Ranges) > 0 {
		noted.Remove(grid.RangesOf(q.Blocks(), q.Offset))
	}
	return err
}

// Resolve carries out verdicts on blocks in ascending order, within block.MaxFill bytes. The caller
// must have excluded writes to them since Fetch. Saved and condemned blocks are durable when it
// returns. A crash may undo a Vouch, until a call without verdicts has returned. ErrPrecondition: a
// block must be condemned, but checksums are off. Other errors are those of Execute.
func (i *Image) Resolve(verdicts []block.Verdict) error {
	if err := i.handle.Enter(); err != nil {
		return err
	}
	defer i.handle.Leave()
	if len(verdicts) == 0 {
		return i.content.Checkpoint(index.NoRegions)
	}
	off := verdicts[0].Offset
	length := verdicts[len(verdicts)-1].Offset + grid.Grain - off
	err := errors.Join(block.ValidateVerdicts(verdicts), i.handle.CheckRead("resolve", off, length))
	if err == nil {
		err = i.content.Resolve(verdicts)
	}
	if err != nil {
		return i.handle.ErrorAt("resolve", off, length, err)
	}
	return nil
}

// HasLostBlocks reports whether a snapshot has a bad block in a range of whole blocks. It reads what a
// revert would put into the volume. Of the blocks that the volume has already, it reads only those
// that are condemned. It needs no seal.
// ErrCorrupt: the image lacks an extent of the range, so a primary could not serve it.
func (i *Image) HasLostBlocks(off, length int64) (lost bool, err error) {
	err = i.handle.Operation("look for lost blocks of volume "+i.handle.Name, func() (err error) {
		if err := i.handle.CheckRange("check", off, length); err != nil {
			return err
		}
		whole := grid.WholeBlocks(off, length)
		if absent := i.index.AbsentIn(whole); len(absent) > 0 {
			return fmt.Errorf("%w: the extent at offset %d is missing", block.ErrCorrupt, absent[0].Off)
		}
		for r := range whole.Split(min(snapshot.LoggedStep, i.index.Geometry.ExtentSize)) {
			if lost, err = i.content.HasLost(r); lost || err != nil {
				break
			}
		}
		return err
	})
	return lost, err
}

// Damaged lists, in order, the regions in which the disk has found bad blocks that no primary has
// inspected since.
func (i *Image) Damaged() []block.DirtyExtent {
	return i.index.RegionsOf(i.handle.Entry.Losses.Get().Ranges)
}

// MarkDamaged turns the Damaged regions into dirty bits, which a new primary reconciles. Call it
// after the first Seal of a generation and SetChecksums.
func (i *Image) MarkDamaged() error {
	damage := i.handle.Entry.Losses.Get()
	if len(damage.Ranges) == 0 {
		return nil
	}
	return i.handle.Operation("mark the bad blocks of volume "+i.handle.Name, func() (err error) {
		if i.content.CanReconcile(damage) {
			err = i.index.MarkBehind(damage.Ranges, damage.Mismatch)
		}
		if err == nil {
			i.handle.Entry.Losses.Remove(damage.Ranges)
		}
		return err
	})
}
