// Package replicaio defines the interface of a replica, as a primary and a link's server use it.
package replicaio

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/iosched"
)

// Replica is one replica, on a local disk or behind a link. It is bound to one open instance of its
// disk and to one connection. When either ends, every call fails.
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
type Replica interface {
	Connection

	// Seal durably raises the replica's generation. It returns after all admitted operations of
	// lower generations have finished and other primaries' read leases have expired. It creates the
	// image if the disk has none.
	Seal(ctx context.Context, s block.Seal) (block.Sealed, error)
	// GrantLease grants a read lease: for block.LeaseTime, the replica answers no seal of a
	// generation above g.
	GrantLease(ctx context.Context, g block.Generation) error
	// EndLease releases the read lease of generation g, whose primary will never read again. It
	// does not block. If the message is lost, the lease expires.
	EndLease(g block.Generation)
	// Allocate durably allocates the extent groups, filled with zeros. It may be repeated until the
	// first write. After ErrNoSpace, none of the groups is allocated.
	Allocate(ctx context.Context, g block.Generation, groups []block.GroupIndex) error
	// Restore durably recreates every extent of the extent groups that has no valid record, as zeros
	// with all "behind" bits set. Other extents are unchanged, except on a rolled-back disk, where
	// their "behind" bits are set too; groups must then list all groups of the disk.
	Restore(ctx context.Context, g block.Generation, groups []block.GroupIndex) error
	// Arrive allocates extent groups that are migrating to this disk, and discards the remains of
	// earlier attempts. Until Settle confirms the groups, their content is not valid and may or may
	// not survive a crash.
	Arrive(ctx context.Context, g block.Generation, groups []block.GroupIndex) error
	// Settle durably ends migrations. The extent groups in here become ordinary groups of this disk.
	// The groups in gone are deleted and their space is freed. It is idempotent.
	Settle(ctx context.Context, g block.Generation, here, gone []block.GroupIndex) error
	// StartClone starts a snapshot or clone: a replica of a new volume on the same disk, with the
	// current content of clone.ExtentGroups. The caller must have no mutation of those groups in
	// flight until StartClone returns. Later writes preserve the old content for the new replica
	// before they proceed. StartClone aborts any unfinished clone of this replica. It returns
	// ErrUnsupported if the disk cannot store the new replica.
	StartClone(ctx context.Context, g block.Generation, clone block.Clone) error
	// FinishClone returns when the new replica is complete and durable. It may take minutes and may be
	// repeated. ErrStale means that no clone into that volume is in progress: a failure, a seal or the
	// end of the disk's open instance aborts it.
	FinishClone(ctx context.Context, g block.Generation, volume block.VolumeID) error
	// AbortClone aborts an unfinished clone. It does not block, and the message may be lost.
	AbortClone(g block.Generation, volume block.VolumeID)
	// Grow makes the image at least size bytes long, durably.
	Grow(ctx context.Context, g block.Generation, size int64) error

	// Start starts a read, a mutation or a sync, at the latest when its batch runs. in may be nil. It
	// never waits. Several completions of a replica may share the Settle of the last one.
	Start(r iosched.Request, in *iosched.Batch)
	// Reserve takes space credit for io before any replica is written. ErrNoSpace means that
	// nothing changed. The write returns the credit. Reserve always succeeds if io needs no new
	// space, and may query the file system. Remote replicas reserve nothing.
	Reserve(io *block.IO) error
	// TryReserve is a Reserve that does not wait. If it returns false, it had no effect.
	TryReserve(io *block.IO) bool
	// Release returns the credit of an io that will not be written.
	Release(io *block.IO)
	// Write performs io and may block. If it returns ErrNoSpace despite a successful Reserve, each
	// 4 KiB block of the range is entirely old or entirely new.
	Write(io *block.IO) error
	// Read fills p from off. The range must lie in committed extent groups.
	Read(g block.Generation, p []byte, off int64) error
	// Status appends to dst at most limit descriptors of the allocation state of a range, which
	// must lie in committed extent groups. They cover at least the start of the range.
	Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error)
	// Sync makes every write durable that completed before the call. Only the replica may decide
	// that there is nothing to sync.
	Sync(ctx context.Context, g block.Generation) error

	// ClearDirtyBits clears the dirty bits that a completed Sync made redundant: the "unflushed" bits
	// of extents not written after upto. If equal is set, all replicas are in sync, identical and
	// synced, so it clears the "behind" bits too. The change need not be durable.
	ClearDirtyBits(ctx context.Context, g block.Generation, upto block.Sequence, equal bool) error
	// ExpireDirtyBits is ClearDirtyBits with equal set, for a volume that is still being written. It clears
	// the bits only in shared memory, so a later write needs no commit to set them again.
	ExpireDirtyBits(ctx context.Context, g block.Generation, upto block.Sequence) error
	// DirtyExtents returns the dirty bits in order of extent: the regions written since all replicas were
	// last identical.
	DirtyExtents(ctx context.Context, g block.Generation) ([]block.DirtyExtent, error)
	// Digest fills sums with the seeded XXH64 of each block.DigestBlock of
	// [off, off+length), the last of which may be short. Errors are those of Read.
	Digest(ctx context.Context, g block.Generation, seed uint64, off, length int64, sums []uint64) error
	// Fill executes f and returns the blocks that it had to write. It takes its own space credit,
	// is durable after the next Sync, and returns the errors of Write.
	Fill(f *block.Fill) (written block.BlockSet, err error)
	// IsHole reports whether a range has no allocated data. It returns the errors of Read.
	IsHole(g block.Generation, off, length int64) (bool, error)
	// Compare compares a range with that of a sibling snapshot on the same disk.
	Compare(ctx context.Context, q block.Comparison, blocks []block.BlockSet) error

	// Inspect describes each block of a range in found. Fetch also reads the blocks into data. Both
	// return the errors of Read.
	Inspect(ctx context.Context, q block.Inspection, found []block.Inspected) error
	Fetch(ctx context.Context, q block.Inspection, found []block.Inspected, data []byte) error
	// Resolve carries out verdicts on blocks. Without verdicts, it makes the earlier ones durable. It
	// returns the errors of Write.
	Resolve(ctx context.Context, g block.Generation, verdicts []block.Verdict) error
	// Stale lists, in order, the regions whose checksums a crash would make uncertain now.
	Stale(ctx context.Context, g block.Generation) ([]block.DirtyExtent, error)

	// StoreLayout durably replaces the replica's layout record. ErrNoSpace, ErrTooLarge and
	// ErrFormat mean that the replica has instead recorded, durably, that it has no current one.
	StoreLayout(ctx context.Context, g block.Generation, l *block.Layout) error
	// StoreStamp durably raises the replica's stamp.
	StoreStamp(ctx context.Context, g block.Generation, s block.Stamp) error
}

// Connection is the path to a replica's disk. Only Close may block.
type Connection interface {
	Disk() block.DiskID
	// Remote reports whether the replica is behind a link.
	Remote() bool
	// Congested reports whether the replica is slow but makes progress.
	Congested() bool
	// Standstill returns for how long a local disk has completed nothing. It is 0 behind a link.
	Standstill() time.Duration
	// Shared reports whether another volume has recently used the disk.
	Shared() bool
	// Err returns the reason why the link closed. It is nil if the link is believed to be open, and
	// for a local replica.
	Err() error
	// Close lets the disk close the image. Behind a link, it waits for the link's goroutines. Started
	// operations then fail with ErrUnavailable, but the replica may execute them until the next Seal.
	Close()
}

// Local is a replica on this server. A link's server needs its additional method.
type Local interface {
	Replica
	// Offer is a Fill by checksums. It returns the blocks whose data the replica still needs.
	Offer(f *block.Fill, seed uint64, sums []uint64) (missing block.BlockSet, err error)
}
