package core

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/replica/member"
)

// Member is the I/O interface of one replica, on a local disk or behind a link. It is bound to one
// open instance of its disk and to one connection. When either ends, every call fails, and Replicas
// returns a new Member once the disk is reachable again.
//
// member.Base has the contracts of its methods. A Member is safe for concurrent use.
type Member interface {
	member.Base
	Disk() block.DiskID
}

// Poster is a Member on another server, reached over a link. Its operations need no goroutine each.
// After Close, posted operations fail with ErrUnavailable, but the replica may still execute them
// until the next Seal.
type Poster interface {
	Member
	// Post starts a read or a write and returns at once. c is completed exactly once, and io.Data
	// is not accessed after that.
	Post(io *block.IO, c block.Completion)
	// Err returns the reason why the link closed, or nil if it is believed to be open.
	Err() error
	Close()
}

// Replicas finds replicas on the disks that this server can reach.
type Replicas interface {
	// Member returns the volume's replica on a disk, without creating it. ErrUnavailable means that
	// the disk is absent or unusable at the moment.
	Member(ctx context.Context, v VolumeInfo, disk block.DiskID) (Member, error)
	// CheckUnwritten returns ErrPrecondition if a disk that is not among members holds written data
	// of the volume, which no Seal would find. It returns ErrCorrupt if such an image is
	// unreadable.
	CheckUnwritten(ctx context.Context, id block.VolumeID, members []Membership) error
}

// remote reports whether m is behind a link. m may be nil.
func remote(m Member) bool { return m != nil && member.Of(m).Remote }
