package primary

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// Metadata is the metadata service as a primary uses it, on behalf of its server process. It is
// safe for concurrent use. Its errors mean:
//
//   - ErrStale: rejected because of the generation or the version.
//   - ErrInvalid, ErrPrecondition: rejected.
//   - ErrUnavailable: try again later.
//   - ErrNotFound: the volume does not exist.
//   - ErrNoSpace, from PlaceExtentGroups: no disk has room.
//   - ErrUnknown, or any other error: the command may or may not be applied.
type Metadata interface {
	// Grant makes this server the primary under a new generation and returns the whole map at an
	// index not below the grant's.
	Grant(ctx context.Context, id block.VolumeID) (core.Map, error)
	// ReadMap returns the whole map, linearizably.
	ReadMap(ctx context.Context, id block.VolumeID) (core.Map, error)
	// ReadGroupMap is ReadMap without the other extent groups. Each group of a snapshot reads its
	// sibling's map, so whole maps would cost the square of the volume's size.
	ReadGroupMap(ctx context.Context, id block.VolumeID, group block.GroupIndex) (core.Map, error)
	// Propose commits one fenced command and returns the volume's new version.
	Propose(ctx context.Context, f core.Fence, c core.Command) (block.Version, error)

	// PlaceExtentGroups chooses disks for at most core.MaxGroupsPerAllocation unallocated extent
	// groups. It commits nothing.
	PlaceExtentGroups(ctx context.Context, id block.VolumeID, g block.Generation, groups []block.GroupIndex) ([]core.ExtentGroup, error)
	// ReplaceDisk returns the placement that Map.Move orders for a committed extent group. If there is
	// nothing to move, the placement is unchanged. It commits nothing.
	ReplaceDisk(ctx context.Context, id block.VolumeID, g block.Generation, group block.GroupIndex) (core.ExtentGroup, error)
	// ReportFull says that a disk refuses writes to at most core.MaxGroupsPerAllocation extent
	// groups, and returns what to do about it. The disk is zero if PlaceExtentGroups found no room.
	// An error counts as core.RemedyNone.
	ReportFull(ctx context.Context, id block.VolumeID, g block.Generation, disk block.DiskID, groups []block.GroupIndex) (core.Remedy, error)
	// ReserveCopy returns advice for copying between two disks. With reserve set, it also takes a
	// share of the cluster's rate limit. A core.WorkRebuild makes other servers' snapshots wait.
	ReserveCopy(ctx context.Context, work core.Work, from, to block.DiskID, reserve bool) (CopyAdvice, error)
	// MeetGroup returns when the primaries of a group snapshot's other sources have made the same
	// step. If the caller is only ready, it may return no attempt, and ErrStale if its map is outdated.
	MeetGroup(ctx context.Context, id block.VolumeID, g block.Generation, step core.MeetGroup) (core.GroupAttempt, error)

	// ReportScrub records the progress of a scrub. It leaves the volume's version unchanged, and can
	// be repeated. It returns ErrStale for an old generation, and ignores a scrub that has ended.
	ReportScrub(ctx context.Context, id block.VolumeID, g block.Generation, s core.Scrub) error
	// ReportRestore records the progress of a live restore. It can be repeated, and returns ErrStale
	// for an old generation.
	ReportRestore(ctx context.Context, id block.VolumeID, g block.Generation, r core.ReportRestore) error
	// ReportStamps commits the reports of at most 256 volumes. It leaves their versions unchanged,
	// can be repeated, and ignores the reports of replaced primaries.
	ReportStamps(ctx context.Context, reports []core.ReportStamps) error
	// ReportEvent adds an event to the cluster's event history.
	ReportEvent(ctx context.Context, e core.Event) error
}
