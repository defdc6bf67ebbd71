package member

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
)

// Base is what every replica implements, on a local disk or behind a link. primary.Member and
// link.Copy export it, so it must not change.
//
// Every operation that changes data carries a generation, which is checked at the moment of the
// change under the lock that Seal takes. ErrStale means that the disk has seen a higher generation
// and changed nothing.
//
// ErrIO from a write or a sync means that the disk's open instance has ended. ErrIO from a read,
// and ErrCorrupt from a read or a write, concern that range only; a read reports the end of the
// instance as ErrUnavailable.
//
// A replica is safe for concurrent use.
type Base interface {
	// Seal durably raises the replica's generation. It returns after all admitted operations of
	// lower generations have finished and other primaries' read leases have expired. It creates the
	// image if the disk has none.
	Seal(ctx context.Context, s block.Seal) (block.Sealed, error)
	// Promise grants a read lease: for block.PromiseTime, the replica answers no seal of a
	// generation above g. An older server without leases returns ErrUnsupported.
	Promise(ctx context.Context, g block.Generation) error
	// EndPromise releases the read lease of generation g, whose primary will never read again. It
	// does not block. If the message is lost, the lease expires.
	EndPromise(g block.Generation)
	// Birth durably allocates the runs, filled with zeros. It may be repeated until the first
	// write. After ErrNoSpace, none of the runs is allocated.
	Birth(ctx context.Context, g block.Generation, runs []block.RunIndex) error
	// Restore durably recreates every extent of the runs that has no valid record, as zeros with
	// all "behind" bits set. Other extents are unchanged, except on a rolled-back disk, where their
	// "behind" bits are set too; runs must then list all runs of the disk.
	Restore(ctx context.Context, g block.Generation, runs []block.RunIndex) error
	// Arrive allocates runs that are migrating to this disk, and discards the remains of earlier
	// attempts. Until Settle confirms the runs, their content is not valid and may or may not
	// survive a crash. An older server returns ErrUnsupported.
	Arrive(ctx context.Context, g block.Generation, runs []block.RunIndex) error
	// Settle durably ends migrations. The runs in here become ordinary runs of this disk. The runs
	// in gone are deleted and their space is freed. It is idempotent.
	Settle(ctx context.Context, g block.Generation, here, gone []block.RunIndex) error
	// Cut starts a snapshot or clone: a replica of a new volume on the same disk, with the current
	// content of cut.Runs. The caller must have no mutation of those runs in flight until Cut
	// returns. Later writes preserve the old content for the new replica before they proceed. Cut
	// aborts any earlier Cut of this replica. It returns ErrUnsupported if the disk cannot store the
	// new replica, or its server is too old.
	Cut(ctx context.Context, g block.Generation, cut block.Cut) error
	// FinishCut returns when the new replica is complete and durable. It may take minutes and may be
	// repeated. ErrStale means that no Cut for that volume is in progress: a failure, a seal or the
	// end of the disk's open instance aborts it.
	FinishCut(ctx context.Context, g block.Generation, volume block.VolumeID) error
	// EndCut aborts an unfinished Cut. It does not block, and the message may be lost.
	EndCut(g block.Generation, volume block.VolumeID)
	// Grow makes the image at least size bytes long, durably.
	Grow(ctx context.Context, g block.Generation, size int64) error
	// Reserve takes space credit for io before any replica is written. ErrNoSpace means that
	// nothing changed. Write, or a completed TryWrite, returns the credit. Reserve always succeeds
	// if io needs no new space, and may query the file system. Remote replicas reserve nothing.
	Reserve(io *block.IO) error
	// Release returns the credit of an io that will not be written.
	Release(io *block.IO)
	// TryWrite performs io without blocking. If it returns false and no error, the write might have
	// blocked and nothing changed. An error is final and returns the credit. Gabion itself uses
	// WriteCached instead, because a frozen file system blocks this call too.
	TryWrite(io *block.IO) (done bool, err error)
	// WriteCached is like TryWrite, but may wait for the page cache. It never waits for a sync.
	WriteCached(io *block.IO) (done bool, err error)
	// TryPost queues a read or a write for the next Submit, if it can run without a waiting
	// goroutine. Otherwise it returns false and does nothing. c is completed and settled either in
	// Submit or on another goroutine, and io.Data is in use until then.
	TryPost(io *block.IO, c block.Completion) bool
	// Submit starts the posted operations. It may wait for the disk only if wait is set.
	Submit(wait bool)
	// Write performs io and may block. If it returns ErrNoSpace despite a successful Reserve, each
	// 4 KiB block of the range is entirely old or entirely new.
	Write(io *block.IO) error
	// TryRead is a Read that returns false instead of blocking.
	TryRead(g block.Generation, p []byte, off int64) (done bool, err error)
	// Read fills p from off. The range must lie in committed runs.
	Read(g block.Generation, p []byte, off int64) error
	// Status appends to dst at most limit descriptors of the allocation state of a range, which
	// must lie in committed runs. They cover at least the start of the range.
	Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error)
	// Sync makes every write durable that completed before the call. Only the replica may decide
	// that there is nothing to sync.
	Sync(ctx context.Context, g block.Generation) error
	// ClearMarks clears the dirty bits that a completed Sync made redundant: the "unflushed" bits
	// of extents not written after upto. If equal is set, all replicas are in sync, identical and
	// synced, so it clears the "behind" bits too. The change need not be durable.
	ClearMarks(ctx context.Context, g block.Generation, upto block.Sequence, equal bool) error
	// Marks returns the dirty bits in order of extent: the regions written since all replicas were
	// last identical.
	Marks(ctx context.Context, g block.Generation) ([]block.ExtentMarks, error)
	// Digest fills sums with the seeded XXH64 of each block.DigestBlock of
	// [off, off+length), the last of which may be short. Errors are those of Read.
	Digest(ctx context.Context, g block.Generation, seed uint64, off, length int64, sums []uint64) error
}
