package core

import (
	"context"

	"github.com/gabion-storage/gabion/server/block"
)

// Member is one disk's copy of the volume as the primary reaches it: on a disk
// of this server, or behind a link. A Member belongs to one open instance of its
// disk, and to one connection; when that has ended every call fails, and Replicas
// hands out another Member once the disk can be reached again.
//
// Every operation that changes data carries a generation and is checked at the
// moment of the change, under the lock that Seal takes: ErrStale means that
// the disk has seen a higher one, and nothing was changed. ErrIO on a write or a
// sync means that the disk's open instance has ended; on a read it concerns that
// range only, as ErrCorrupt does on both, and ErrUnavailable says that the
// instance has ended. Safe for concurrent use.
type Member interface {
	Disk() block.DiskID
	// Seal raises the copy to a generation, durably, finishes every admitted
	// lower operation, waits until promises to others are over, then answers. It makes the image if the disk has none.
	Seal(ctx context.Context, s block.Seal) (block.Sealed, error)
	// Promise says that for block.PromiseTime no seal of a generation above g is answered.
	// ErrUnsupported: a server of before, whose copies know no promises.
	Promise(ctx context.Context, g block.Generation) error
	// EndPromise gives the promise to generation g back: its primary reads no more, and
	// never will. It does not wait; should it be lost, the promise ends by itself.
	EndPromise(g block.Generation)
	// Birth makes the runs present and zero, durably. Repeating it is harmless
	// until the first write. ErrNoSpace: the disk took none of them.
	Birth(ctx context.Context, g block.Generation, runs []block.RunIndex) error
	// Restore gives every extent of the runs that has no good record one, durably:
	// zeros, with all regions marked behind. Extents with a record stay as they are, but on
	// a disk that was put back from the past they are marked so too; runs are then all of this disk.
	Restore(ctx context.Context, g block.Generation, runs []block.RunIndex) error
	// Arrive is Birth for runs that are moved here: what they hold counts for nothing, and may be there
	// again or be gone after any crash, until Settle says that they are this disk's. Whatever an earlier move left of
	// them is given up. ErrUnsupported: a server of before.
	Arrive(ctx context.Context, g block.Generation, runs []block.RunIndex) error
	// Settle ends moves, durably: the runs here are this disk's, like born ones; what the disk has of those that
	// are gone is removed, and its space is free. Repeating it is harmless.
	Settle(ctx context.Context, g block.Generation, here, gone []block.RunIndex) error
	// Cut begins a copy of another volume on the same disk, which has what the runs of cut hold at this moment. The caller has no
	// change of them under way, and begins none before this has answered; it waits for no device. From then on each extent gives its content to the
	// new copy before it changes, at the cost of whoever changes it. What an earlier Cut of this copy began is given up. ErrUnsupported: the
	// disk cannot share blocks between files, or has a server of before.
	Cut(ctx context.Context, g block.Generation, cut block.Cut) error
	// FinishCut returns when the new copy is whole, durable, and needs this one no more. It may take minutes, and can be repeated.
	// ErrStale: no Cut for that volume is under way; a failure of it, a seal, and the end of the disk's open instance end it.
	FinishCut(ctx context.Context, g block.Generation, volume block.VolumeID) error
	// EndCut gives up what a Cut began, if it is not finished. It does not wait, and may be lost.
	EndCut(g block.Generation, volume block.VolumeID)
	// Grow makes the image at least size bytes long, durably.
	Grow(ctx context.Context, g block.Generation, size int64) error
	// Reserve takes space credit for io before any member writes; ErrNoSpace:
	// nothing happened. Write, and TryWrite when done, give it back. It always
	// succeeds for what needs no new space.
	Reserve(io *block.IO) error
	// Release gives credit back for an io that will not be written.
	Release(io *block.IO)
	// TryWrite does io in line. done false and no error: it would have blocked,
	// or the disk cannot tell, and nothing happened. An error is an end: the
	// credit is given back.
	TryWrite(io *block.IO) (done bool, err error)
	// WriteCached is TryWrite that may wait for the page cache, but not for a sync.
	WriteCached(io *block.IO) (done bool, err error)
	// TryPost has the next Submit begin what Read or Write would do, if no goroutine has to wait for it. False: nothing happened.
	// Else c is completed and settled, from another goroutine or in Submit, and io.Data is in use until then.
	TryPost(io *block.IO, c block.Completion) bool
	// Submit begins what was posted. With wait it may wait for the disk; else it does not.
	Submit(wait bool)
	// Write does io and may block. ErrNoSpace after a Reserve that succeeded:
	// every 4 KiB block of the range is wholly old or wholly new.
	Write(io *block.IO) error
	// TryRead is Read in line; done false: it would have blocked.
	TryRead(g block.Generation, p []byte, off int64) (done bool, err error)
	// Read fills p from off, a range of committed runs.
	Read(g block.Generation, p []byte, off int64) error
	// Status appends what is allocated in [off, off+length), a range of
	// committed runs, to dst: at most limit more descriptors, covering at
	// least its beginning.
	Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error)
	// Sync makes every write that was completed before the call durable. The
	// member, and nobody else, says that there is nothing to do.
	Sync(ctx context.Context, g block.Generation) error
	// ClearMarks forgets marks that a completed Sync made redundant: everything
	// up to seq, in extents not written later. Losing the clearing is harmless.
	// equal: every member is in, equal and synced, so behind marks go as well.
	ClearMarks(ctx context.Context, g block.Generation, upto block.Sequence, equal bool) error
	// Marks lists the extents with regions that were written since all members were last equal, in order.
	Marks(ctx context.Context, g block.Generation) ([]block.ExtentMarks, error)
	// Digest fills sums with the seeded XXH64 of each block.DigestBlock of
	// [off, off+length), the last of which may be short. Errors are those of Read.
	Digest(ctx context.Context, g block.Generation, seed uint64, off, length int64, sums []uint64) error
}

// Poster is a Member that is reached over a link: operations are sent without a
// goroutine each. Close ends it; what was posted is then answered ErrUnavailable,
// though it may still be done until the next Seal.
type Poster interface {
	Member
	// Post does io as Read or Write would, and returns without waiting for it. c is
	// told once, and io.Data is not touched after that.
	Post(io *block.IO, c block.Completion)
	// Err says why the link is over; nil: it is not, as far as is known.
	Err() error
	Close()
}

// Replicas finds the copies on the disks that this server can reach.
type Replicas interface {
	// Member returns the volume's copy on a disk, without making anything.
	// ErrUnavailable: the disk is not there, or not usable, now.
	Member(ctx context.Context, v VolumeInfo, disk block.DiskID) (Member, error)
	// CheckUnwritten refuses, with ErrPrecondition, a volume of which something was
	// written on a disk that is no member: no Seal would look there. ErrCorrupt: an
	// image there cannot be read.
	CheckUnwritten(ctx context.Context, id block.VolumeID, members []Membership) error
}
