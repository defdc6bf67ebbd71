package core

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// MaxDamagedRanges limits Scrub.Damaged.
const MaxDamagedRanges = 32

// Scrub is the progress of one verification of all replicas. The counts are totals since it began.
type Scrub struct {
	ID       uint64 // rises with every scrub of the volume, from 1
	Offset   int64  // everything below was verified, so a new primary continues here
	Checked  int64  // bytes of data that were verified, counted once and without zeros
	Repaired int64  // blocks that were rewritten, counted per replica
	Proven   int64  // of Repaired: their stored checksum matched the new content
	Lost     int64  // blocks that no replica has
	// Conflicts counts the blocks in which the replicas disagree without a majority.
	Conflicts int64
	Damaged   []block.Range // the first ranges with lost or conflicting blocks
	// Partial means that a part was verified without one of its replicas, or without comparing them.
	Partial bool
	Done    bool
}

// Remedy is the planner's answer to a full disk.
type Remedy uint8

// The remedies for a full disk.
const (
	RemedyNone    Remedy = iota // the on-full policy decides
	RemedyMove                  // a move will make room, so writes wait under either policy
	RemedyMarkOut               // the other replicas suffice, so the full one is marked out
)

// MaxGroupsPerAllocation is the largest number of extent groups in one allocation.
const MaxGroupsPerAllocation = 256

// VolumeInfo is a volume's identity, size and policy.
type VolumeInfo struct {
	ID         block.VolumeID
	Name       string
	Size       int64 // bytes currently served
	WantedSize int64 // bytes; exceeds Size while a growth is pending, else equals it
	// WriteThrough means that a write is acknowledged only when it is durable. Otherwise it is
	// durable after FLUSH or with FUA.
	WriteThrough bool
	// WaitWhenFull means that a write waits for space instead of failing with ErrNoSpace.
	WaitWhenFull bool
	BlockSize    int64 // preferred block size announced to clients: 4096 or 512 bytes
	Replicas     int   // the fewest disks that any extent group has; some groups may have more
	Version      block.Version
	CacheEpoch   block.CacheEpoch
	// WantsWriteThrough means that a change to write-through waits for ConfirmWriteThrough.
	WantsWriteThrough bool
	Limits            block.Limits
	// Checksums means that the replicas verify and maintain block checksums.
	Checksums bool
	// Unchecked means that some data may have no checksums yet, until a complete scrub adds them.
	Unchecked bool
	// Snapshot, Encrypted and Description only go into the volume's block.LayoutLabel. Every change
	// of them costs each replica a sync.
	Snapshot, Encrypted bool
	Description         string
	// Preallocate means that the volume gets all its extent groups and blocks once it has been written.
	Preallocate bool
}

// Map is all the metadata that a primary needs about its volume.
type Map struct {
	Volume            VolumeInfo
	Generation        block.Generation // of the current grant; 0 if there was none
	Node              string           // the holder of the grant
	Opened            bool             // a takeover was committed under this grant
	Orderly           bool             // no previous primary can still serve reads
	ExtentGroups      []ExtentGroup    // allocated extent groups, in order of Index
	Replicas          []ReplicaRecord  // in order of Disk
	Attachments       []Attachment     // in order of ID
	Clones            []PendingClone   // snapshots and clones to create, in this order
	Move              Move             // has no extent groups if there is no move, or it is paused
	Scrub             Scrub            // the scrub in progress, as last reported; its ID is 0 if there is none
	Missing           block.RangeSet   // what a live restore has yet to fill
	LacksExtentGroups bool             // it is preallocated and written, and has extent groups left to allocate
}

// Move is the planner's order to replace, add or drop one replica of some extent groups.
type Move struct {
	From         block.DiskID       // zero: add a replica
	To           block.DiskID       // zero: drop a replica
	ExtentGroups []block.GroupIndex // those that are left, in the order to move them
	Urgent       bool               // a write waits for it, perhaps of another volume
	// Balances means that the move only evens out the use of space, so it yields to clients.
	Balances bool
	Batches  bool // the metadata service accepts several extent groups in one MoveExtentGroup
}

// Waits reports whether the volume has work that only a primary can finish: a growth, a clone, a
// detach, a migration, a change to write-through, the cleanup of a disk, a scrub, a resync, a
// preallocation or a live restore.
func (m *Map) Waits() bool {
	return m.needsResync() || m.Volume.WantedSize > m.Volume.Size || len(m.Clones) > 0 ||
		len(m.Move.ExtentGroups) > 0 || m.Volume.WantsWriteThrough || m.Scrub.ID != 0 || m.LacksExtentGroups || len(m.Missing) > 0 ||
		slices.ContainsFunc(m.Attachments, func(a Attachment) bool { return a.Revoking }) ||
		slices.ContainsFunc(m.Replicas, func(rec ReplicaRecord) bool { return rec.Leftover })
}

// needsResync reports whether a replica that should hold data is out. Only an open volume is
// resynced, and Opened does not show that it still is open: the primary's server may have restarted
// since.
func (m *Map) needsResync() bool {
	return m.Generation > 0 && slices.ContainsFunc(m.Replicas, func(rec ReplicaRecord) bool {
		return !rec.In && slices.ContainsFunc(m.ExtentGroups, func(r ExtentGroup) bool { return slices.Contains(r.Disks, rec.Disk) })
	})
}

// ExtentGroup is the placement of an extent group: 16 consecutive extents that are stored on the same
// disks.
type ExtentGroup struct {
	Index block.GroupIndex
	Disks []block.DiskID
}

// minReplicas returns how many replicas a new extent group needs while the others are unreachable.
func (r ExtentGroup) minReplicas() int {
	if len(r.Disks) >= 3 {
		return 2
	}
	return 1
}

// ReplicaRecord is the metadata record of one replica. It applies to all of the volume's extent groups
// on that disk. In means that the replica is in sync.
type ReplicaRecord struct {
	Disk        block.DiskID
	In          bool
	Incarnation block.Incarnation // of the disk when it was last admitted
	Admitted    block.Generation  // in which it was last admitted
	// Chosen means that an operator has since chosen the replica because no complete one is left.
	// Its missing extents become zeros.
	Chosen bool
	// Moved is the last generation in which an extent group migrated off the disk, until its deletion
	// there is confirmed. Otherwise it is 0.
	Moved block.Generation
	// Leftover means that Moved is set and the disk is reachable. It is ignored in commands.
	Leftover bool
	// Full means that the disk was last reported above its high-water mark. It is ignored in
	// commands.
	Full bool
	// Stamp is the highest stamp that the replica is known to have stored. A command never lowers it.
	Stamp block.Stamp
}

// PendingClone is a snapshot or clone that is still to be created from this volume.
type PendingClone struct {
	Volume     block.VolumeID
	Name       string
	Size       int64            // bytes, at least this volume's
	Generation block.Generation // of the last attempt; 0 if there was none
	// Snapshot and Description go into the new volume's block.LayoutLabel.
	Snapshot    bool
	Description string
	Baselines   []block.VolumeID // as in block.Clone
	// Grouped means that it is a member of a group snapshot.
	Grouped bool
	// Revert means that Volume is an existing volume, which is being reverted to this snapshot.
	Revert bool
	// MayOmitFailed means that the metadata service accepts FinishClone.Failed.
	MayOmitFailed bool
}

// Attachment is one consumer's right to connect.
type Attachment struct {
	ID          block.AttachmentID
	Node        string
	ReadOnly    bool
	Revoking    bool     // a detach was requested
	TokenDigest [32]byte // SHA-256
}

// Fence accompanies every command of a primary. The command is rejected with ErrStale unless the
// generation and the version are the volume's current ones.
type Fence struct {
	Volume     block.VolumeID
	Generation block.Generation
	Version    block.Version
}

// Command is a Takeover, CommitExtentGroups, MarkOut, MarkIn, MoveExtentGroup, DropReplica, TakeClone,
// FinishClone, ConfirmSize, ConfirmDetach or ConfirmWriteThrough.
type Command interface{ command() }

// Takeover atomically records which replicas are in sync, with which incarnations, and whether
// acknowledged data may be lost. It is sent at every open, and whenever an in-sync replica returns
// with a new incarnation.
type Takeover struct {
	Replicas        []ReplicaRecord // all of them, in order of Disk
	RaiseCacheEpoch bool
}

// CommitExtentGroups commits an allocation that is durable on every in-sync replica of each extent group.
type CommitExtentGroups struct {
	ExtentGroups []ExtentGroup
	Replicas     []ReplicaRecord // disks new to the volume: in as sealed, or out if unreachable
}

// MarkOut marks a replica out before a write that it missed is acknowledged. It is rejected with
// ErrPrecondition if an extent group would lose its last in-sync replica. It is also rejected if a
// group would fall below the policy's minimum, unless the replica's node is lost or the replica itself
// reported a restart.
type MarkOut struct {
	Disk      block.DiskID
	Restarted bool
	Full      bool // the replica works but has no room; rejected unless RemedyMarkOut still applies
}

// MarkIn marks a resynced replica in, with the incarnation that its seal returned.
type MarkIn struct{ Replica ReplicaRecord }

// MoveExtentGroup commits a migration. The new disk holds the extent groups durably and receives
// every write. The old disk's ReplicaRecord.Moved is set to this generation until a MarkIn confirms
// that the groups were deleted there.
type MoveExtentGroup struct {
	ExtentGroups []block.GroupIndex
	Disks        []block.DiskID  // their new placement, with one disk replaced or appended
	Replicas     []ReplicaRecord // the target as sealed, if it is new to the volume
	Stamp        block.Stamp     // stored by the target after it had all of their data
}

// DropReplica removes a disk from extent groups whose other replicas are in sync, identical and
// flushed. It sets ReplicaRecord.Moved like MoveExtentGroup.
type DropReplica struct {
	Disk         block.DiskID
	ExtentGroups []block.GroupIndex // at most MaxGroupsPerAllocation
}

// ConfirmWriteThrough records that the primary syncs every write, and that all earlier writes are
// durable on every in-sync replica.
type ConfirmWriteThrough struct{}

// TakeClone records the point in time of a snapshot or clone. The new volume gets the extent groups and
// replicas that this volume has at the expected version. The primary must not have changed them
// since Handle.StartClone.
type TakeClone struct {
	Volume     block.VolumeID
	Generation block.Generation // of the new volume, as in block.Clone
	Age        time.Duration    // upper bound on the delay from the clone's point in time to sending
	Identical  bool             // the in-sync replicas had the same content at the clone's point in time
	Attempt    uint64           // GroupAttempt.ID, for a member of a group snapshot
}

// FinishClone records that a snapshot or clone is complete and durable on every in-sync replica.
type FinishClone struct {
	Volume block.VolumeID
	Full   block.DiskID // if set, this replica had no room, and is marked out; only in a revert
	Failed block.DiskID // if set, this replica keeps failing, and is marked out
}

// ConfirmSize records that all in-sync replicas have grown to Size bytes.
type ConfirmSize struct{ Size int64 }

// ConfirmDetach records that the attachment's sessions are closed and drained.
type ConfirmDetach struct{ Attachment block.AttachmentID }

func (Takeover) command()            {}
func (CommitExtentGroups) command()  {}
func (MarkOut) command()             {}
func (MarkIn) command()              {}
func (MoveExtentGroup) command()     {}
func (TakeClone) command()           {}
func (FinishClone) command()         {}
func (ConfirmSize) command()         {}
func (ConfirmDetach) command()       {}
func (DropReplica) command()         {}
func (ConfirmWriteThrough) command() {}

// Event is an entry for the cluster's event history.
type Event struct {
	Type    string // CamelCase, stable
	Volume  block.VolumeID
	Disk    block.DiskID // zero if no disk is concerned
	Message string       // one sentence
}

// The types of the events for marking a replica out and in.
const (
	EventMemberLeft   = "MemberLeft"
	EventMemberJoined = "MemberJoined"
)

// EventReplicaUnreachable is the type of the event for a replica's failure, however brief. It is
// only logged.
const EventReplicaUnreachable = "ReplicaUnreachable"

// The types of the events about damaged data.
const (
	EventBlocksRepaired   = "BlocksRepaired"   // corrupt blocks of a disk were rewritten
	EventChecksumsRebuilt = "ChecksumsRebuilt" // a damaged checksum file was restored
	EventBlocksOutvoted   = "BlocksOutvoted"   // minority blocks were saved and overwritten
	EventBlocksUnverified = "BlocksUnverified" // blocks in doubt were accepted although nothing confirms them
	EventBlocksLost       = "BlocksLost"       // no replica has some blocks
	EventReplicasDisagree = "ReplicasDisagree" // the replicas differ without a majority
)
