package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Execute executes a read or a mutation; see block.Transfer. Apart from WaitForAll, it accepts only
// reads, and writes of data to dirty regions. WaitForMemory needs a buffered disk. WaitForNothing
// needs a direct disk and whole blocks, and for a write also aligned memory.
//
// A read returns the errors of ReadAt. A mutation first makes its dirty bits durable, and always
// releases its credit. ErrPrecondition: an extent is not present. ErrCorrupt: the mutation covers part
// of a bad 4 KiB block. After ErrCorrupt or ErrNoSpace, each readable block is either old or new, and
// the instance continues.
func (i *Image) Execute(t block.Transfer) (accepted bool, err error) { return i.content.Execute(t) }

// ReadAt fills p from off, and may block. ErrCorrupt: an extent is not present, or a block cannot be
// verified. On a direct disk, a p that is not aligned to 4 KiB in memory, offset and length goes
// through a bounded pool of aligned buffers.
func (i *Image) ReadAt(p []byte, off int64) error { return i.handle.ReadWith(p, off, i.content.Read) }

// Sync makes every write completed before the call durable. Concurrent calls
// share syncs, but a call is covered only by a sync that started after it. A
// failed sync is never repeated: it ends the disk's instance.
func (i *Image) Sync() error {
	return i.handle.Do(func() error { return i.content.Sync() })
}

// TrySync reports whether Sync would succeed with nothing to do. It never waits.
func (i *Image) TrySync() bool {
	if i.handle.Enter() != nil {
		return false
	}
	defer i.handle.Leave()
	return !i.handle.WriteCount.Unsynced()
}

// Submit starts the operations that Execute has posted. If wait is set it may block on the disk, which is
// faster when the caller has no other work.
func (i *Image) Submit(wait bool) { i.content.Submit(wait) }

// Reserve takes space credit for w: its length rounded out to 4 KiB, for a write or a zero with
// NoHole; other operations need none. ErrNoSpace: not available, and the range is not fully
// allocated already. Every successful Reserve is followed by either Release, or a transfer
// that is accepted.
func (i *Image) Reserve(w *block.IO) error { return i.handle.Reserve(w) }

// TryReserve is a Reserve that never waits for the disk. If it returns false, it had no effect, and
// Reserve must decide.
func (i *Image) TryReserve(w *block.IO) bool { return i.handle.TryReserve(w) }

// Release releases the credit of an operation that will not be executed.
func (i *Image) Release(w *block.IO) { i.handle.Release(w) }

// Status appends descriptors of [off, off+length) to dst, at most limit,
// covering at least its beginning; boundaries are multiples of 512 bytes
// except the range's own ends. ErrCorrupt: an extent is not present.
func (i *Image) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	if err := i.handle.Enter(); err != nil {
		return dst, err
	}
	defer i.handle.Leave()
	if err := i.handle.CheckRead("status", off, length); err != nil {
		return dst, err
	}
	return i.content.Status(dst, off, length, limit)
}

// IsHole reports whether a range has no allocated data, and its checksums expect none. It returns
// the errors of ReadAt.
func (i *Image) IsHole(off, length int64) (bool, error) {
	if err := i.handle.Enter(); err != nil {
		return false, err
	}
	defer i.handle.Leave()
	if err := i.handle.CheckRead("read", off, length); err != nil {
		return false, err
	}
	return i.content.IsHole(off, length)
}

// Digest fills sums with the XXH64, under seed, of each block.DigestBlock bytes of [off,
// off+length); the last may be shorter. off and length are multiples of 4 KiB. A hole is not read,
// and hashes like written zeros. Digest returns the errors of ReadAt, after which sums is
// undefined. It may block on the disk, or on the disk's limit of concurrent digests.
func (i *Image) Digest(seed uint64, off, length int64, sums []uint64) error {
	if err := i.handle.Enter(); err != nil {
		return err
	}
	defer i.handle.Leave()
	if err := i.handle.CheckRead("digest", off, length); err != nil {
		return err
	}
	if off%grid.Grain != 0 || length%grid.Grain != 0 || int64(len(sums)) != (length+block.DigestBlock-1)/block.DigestBlock {
		return i.handle.ErrorAt("digest", off, length, fmt.Errorf("%w: the range is not aligned to %d bytes, or does not match %d checksums", block.ErrInvalid, grid.Grain, len(sums)))
	}
	return i.content.Digest(seed, off, length, sums)
}
