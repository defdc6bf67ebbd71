package core

import (
	"context"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// Metadata is what a primary asks of the metadata service, on behalf of the
// server process it runs in.
//
// Errors: ErrStale = refused by generation or version; ErrUnknown (and any
// error not listed here) = may or may not be applied; ErrUnavailable = not
// now; ErrNotFound = the volume was deleted or never was; ErrNoSpace (of
// PlaceRuns) = no disk has room; ErrInvalid, ErrPrecondition = refused.
// Safe for concurrent use.
type Metadata interface {
	// Grant makes this server the primary under a new generation and returns
	// the whole map at an index not below the grant's.
	Grant(ctx context.Context, id block.VolumeID) (Map, error)
	// ReadMap returns the whole map, linearizably.
	ReadMap(ctx context.Context, id block.VolumeID) (Map, error)
	// PlaceRuns chooses disks for unborn runs, at most MaxRunsPerBirth. Nothing is committed.
	PlaceRuns(ctx context.Context, id block.VolumeID, g block.Generation, runs []block.RunIndex) ([]Run, error)
	// ReplaceDisk chooses where a committed run should be instead: one of its disks that leave (Membership.Leaving) has
	// another in its place. The run as it is: none leaves. ErrNoSpace, ErrUnavailable: there is no place now. Nothing is committed.
	ReplaceDisk(ctx context.Context, id block.VolumeID, g block.Generation, run block.RunIndex) (Run, error)
	// Propose commits one fenced command and returns the version it made.
	Propose(ctx context.Context, f Fence, c Command) (block.Version, error)
	// ReportEvent puts an operator-visible event into the cell's history.
	ReportEvent(ctx context.Context, e Event) error
}

// MaxRunsPerBirth bounds one batch of births.
const MaxRunsPerBirth = 256

// VolumeInfo is what the metadata service says of a volume itself.
type VolumeInfo struct {
	ID         block.VolumeID
	Name       string
	Size       int64 // bytes, what is served
	WantedSize int64 // bytes, at least Size; above it while a growth is to be done
	// WriteThrough: acknowledged only when durable; else durable after FLUSH or FUA.
	WriteThrough bool
	// WaitWhenFull: a write waits for space; else it fails with ErrNoSpace.
	WaitWhenFull bool
	BlockSize    int64 // bytes, 4096 or 512: what clients are told to prefer
	Replicas     int
	Version      block.Version
	CacheEpoch   block.CacheEpoch
}

// least is how many copies of new data there must be while others are away.
func (v *VolumeInfo) least() int {
	if v.Replicas >= 3 {
		return 2
	}
	return 1
}

// Map is everything a primary needs to know of its volume.
type Map struct {
	Volume      VolumeInfo
	Generation  block.Generation // of the current grant; 0: never granted
	Node        string           // that holds the grant
	Opened      bool             // a takeover was committed under it
	Orderly     bool             // whoever had an older grant reads nothing any more
	Runs        []Run            // committed ones, in order of Index
	Members     []Membership     // in order of Disk
	Attachments []Attachment     // in order of ID
	Cuts        []PendingCut     // volumes to be made of this one, in this order
}

// Waits reports whether there is something that only a primary can bring to its end: a growth, a cut, a detach, runs that are
// to be moved, what they left on a disk that is back, or a replica that is out.
func (m *Map) Waits() bool {
	return m.lacks() || m.Volume.WantedSize > m.Volume.Size || len(m.Cuts) > 0 || slices.ContainsFunc(m.Attachments, func(a Attachment) bool { return a.Revoking }) ||
		slices.ContainsFunc(m.Members, func(mb Membership) bool { return mb.Leaving || mb.Leftover })
}

// lacks reports whether a replica that should hold data is out. Only an open volume is resynced,
// and Opened does not show that it still is open: the primary's server may have restarted since.
func (m *Map) lacks() bool {
	return m.Generation > 0 && slices.ContainsFunc(m.Members, func(mb Membership) bool {
		return !mb.In && slices.ContainsFunc(m.Runs, func(r Run) bool { return slices.Contains(r.Disks, mb.Disk) })
	})
}

// Run is a committed placement: the disks that hold a run.
type Run struct {
	Index block.RunIndex
	Disks []block.DiskID
}

// Membership is one disk's standing in the volume, the default for all its runs.
type Membership struct {
	Disk        block.DiskID
	In          bool
	Incarnation block.Incarnation // when last admitted
	Admitted    block.Generation  // in which it was last admitted
	Chosen      bool              // by an operator since then, for want of a complete copy: what it lacks is zeros
	Moved       block.Generation  // up to which runs were moved away from it and it was not seen to forget them; 0: none
	Leaving     bool              // its runs are to be moved to other disks; told by the metadata service, ignored in commands
	Leftover    bool              // Moved, and the disk is there; likewise
}

// PendingCut is a volume that is to be made of this one.
type PendingCut struct {
	Volume     block.VolumeID
	Name       string
	Size       int64            // bytes, at least this volume's
	Generation block.Generation // of the last attempt; 0: there was none
}

// Attachment is one consumer's right to connect.
type Attachment struct {
	ID          block.AttachmentID
	Node        string
	ReadOnly    bool
	Revoking    bool     // a detach was asked for
	TokenDigest [32]byte // SHA-256
}

// Fence is what every command of a primary carries; it is refused with
// ErrStale unless generation and version are the volume's current ones.
type Fence struct {
	Volume     block.VolumeID
	Generation block.Generation
	Version    block.Version
}

// Command is a Takeover, CommitRuns, Leave, Join, MoveRun, TakeCut, FinishCut, ConfirmSize or ConfirmDetach.
type Command interface{ command() }

// Takeover records, as one command, who was admitted with which incarnation
// and whether acknowledged data may be gone. It comes at every open, and
// whenever a member returns as another incarnation.
type Takeover struct {
	Members         []Membership // all of them, in order of Disk
	RaiseCacheEpoch bool
}

// CommitRuns commits births that are durable on every disk of each run that is in.
type CommitRuns struct {
	Runs    []Run
	Members []Membership // disks that become members by it: as they were sealed, or out if they could not be reached
}

// Leave takes a member out that missed something, before that is acknowledged.
// It is refused, with ErrPrecondition, where a run would keep fewer members than
// the policy's minimum, unless the member's node is lost or the member itself
// says that it restarted; and always where a run would lose its last one.
type Leave struct {
	Disk      block.DiskID
	Restarted bool
}

// Join takes a member in again that has everything, as it was sealed.
type Join struct{ Member Membership }

// MoveRun commits that a run is on another disk than before: that one has all of it, durably, and takes every write.
// The disk that it left has Moved of this generation from then on, until a Join says that it has forgotten the run.
type MoveRun struct {
	Run     Run          // as it is from now on: all disks but one as before
	Members []Membership // the new disk, as it was sealed, if it becomes a member by it; else none
}

// TakeCut says that this volume was cut: what its runs hold is another volume's as well, as soon as that one's copies are whole.
// The runs and members are those of the version that it expects; whoever cut changed none of them in between.
type TakeCut struct {
	Volume     block.VolumeID
	Generation block.Generation // the other one's, as block.Cut has it
	Age        time.Duration    // since the cut, when it is sent; never too little
}

// FinishCut says that the copies of that volume are whole and durable on every member that is in.
type FinishCut struct{ Volume block.VolumeID }

// ConfirmSize says that all members have grown to Size bytes.
type ConfirmSize struct{ Size int64 }

// ConfirmDetach says that the attachment's sessions are closed and drained.
type ConfirmDetach struct{ Attachment block.AttachmentID }

func (Takeover) command()      {}
func (CommitRuns) command()    {}
func (Leave) command()         {}
func (Join) command()          {}
func (MoveRun) command()       {}
func (TakeCut) command()       {}
func (FinishCut) command()     {}
func (ConfirmSize) command()   {}
func (ConfirmDetach) command() {}

// Event is one thing an operator may want to know.
type Event struct {
	Type    string // CamelCase, stable
	Volume  block.VolumeID
	Disk    block.DiskID // zero if it concerns none
	Message string       // one sentence
}

const (
	EventMemberLeft   = "MemberLeft"
	EventMemberJoined = "MemberJoined"
)
