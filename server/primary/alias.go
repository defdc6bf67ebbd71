package primary

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// These names are defined, and documented in full, in internal/core.

// The state machine and its view of requests, connections and replicas.
//
// Deprecated: only the simulator needs them outside this package.
type (
	// Core is the state machine of one volume under one grant.
	Core = core.Core
	// Output is the work that a Core hands to its driver.
	Output = core.Output
	// Op is one request or repair inside a Core.
	Op = core.Op
	// IO is one contiguous part of a request on one replica.
	IO = core.IO
	// Conn is one client connection.
	Conn = core.Conn
	// Copy is the primary's state for one replica.
	Copy = core.Copy
	// Stretch is a range with a single answer to BLOCK_STATUS.
	Stretch = core.Stretch
)

// The interfaces that a primary depends on.
type (
	// Member is the I/O interface of one replica.
	Member = core.Member
	// Poster is a Member on another server.
	Poster = core.Poster
	// Verifier is a Member that has block checksums.
	Verifier = core.Verifier
	// LayoutKeeper is a Member that can store layout records.
	LayoutKeeper = core.LayoutKeeper
	// Replicas finds the Member for a disk.
	Replicas = core.Replicas
	// Metadata is the primary's view of the metadata service.
	Metadata = core.Metadata
	// FullReporter is a Metadata whose planner can make room on full disks.
	FullReporter = core.FullReporter
	// StampKeeper is a Member that can store stamps.
	StampKeeper = core.StampKeeper
	// StampReporter is a Metadata that witnesses stamps.
	StampReporter = core.StampReporter
	// GroupBarrier is a Metadata that coordinates group snapshots.
	GroupBarrier = core.GroupBarrier
	// ScrubReporter is a Metadata that orders scrubs.
	ScrubReporter = core.ScrubReporter
)

// Metadata records.
type (
	// Map is all metadata of one volume.
	Map = core.Map
	// VolumeInfo is a volume's identity, size and policy.
	VolumeInfo = core.VolumeInfo
	// Run is the placement of one extent group.
	Run = core.Run
	// Move is the planner's order to replace, add or drop a replica.
	Move = core.Move
	// Scrub is the progress of one verification of all replicas.
	Scrub = core.Scrub
	// ReplicaStamp says that a replica has stored a stamp.
	ReplicaStamp = core.ReplicaStamp
	// ReportStamps is the argument of a StampReporter: the stamps of a volume's replicas.
	ReportStamps = core.ReportStamps
	// Remedy is the planner's answer to a full disk.
	Remedy = core.Remedy
	// Membership is the metadata record of one replica.
	Membership = core.Membership
	// PendingCut is a snapshot or clone that is still to be created.
	PendingCut = core.PendingCut
	// MeetGroup is the argument of a GroupBarrier: the step that a primary has reached.
	MeetGroup = core.MeetGroup
	// GroupAttempt tells a primary to pause its writes for a group snapshot.
	GroupAttempt = core.GroupAttempt
	// Attachment is one consumer's right to connect.
	Attachment = core.Attachment
	// Event is an entry for the cluster's event history.
	Event = core.Event
)

// Metadata commands.
type (
	// Fence holds the generation and version that a command expects.
	Fence = core.Fence
	// Command is one of the commands below.
	Command = core.Command
	// Takeover records which replicas are in sync after a seal.
	Takeover = core.Takeover
	// CommitRuns commits the allocation of extent groups.
	CommitRuns = core.CommitRuns
	// Leave marks a replica out.
	Leave = core.Leave
	// Join marks a resynced replica in.
	Join = core.Join
	// MoveRun commits the migration of an extent group.
	MoveRun = core.MoveRun
	// TakeCut records the point in time of a snapshot or clone.
	TakeCut = core.TakeCut
	// FinishCut makes a snapshot or clone usable.
	FinishCut = core.FinishCut
	// ConfirmSize completes a growth.
	ConfirmSize = core.ConfirmSize
	// ConfirmDetach completes a detach.
	ConfirmDetach = core.ConfirmDetach
	// DropReplica removes a surplus replica from extent groups.
	DropReplica = core.DropReplica
	// ConfirmWriteThrough completes a change to write-through.
	ConfirmWriteThrough = core.ConfirmWriteThrough
)

// Actions that a Core asks of its driver.
//
// Deprecated: only the simulator needs them outside this package.
type (
	// Action is one of the actions below.
	Action = core.Action
	// SealCopy seals a replica, which fences older primaries.
	SealCopy = core.SealCopy
	// AbortSeal cancels a seal that makes no progress.
	AbortSeal = core.AbortSeal
	// AskPromise requests a read lease.
	AskPromise = core.AskPromise
	// EndPromise releases a read lease.
	EndPromise = core.EndPromise
	// SyncCopy makes a replica's writes durable.
	SyncCopy = core.SyncCopy
	// BirthRuns allocates extent groups on a replica.
	BirthRuns = core.BirthRuns
	// GrowCopy extends a replica's image.
	GrowCopy = core.GrowCopy
	// ClearMarks clears a replica's dirty bits.
	ClearMarks = core.ClearMarks
	// RestoreRuns recreates a replica's missing extents before a resync.
	RestoreRuns = core.RestoreRuns
	// ArriveRun allocates the target of a migration.
	ArriveRun = core.ArriveRun
	// SettleRuns cleans up a disk after migrations.
	SettleRuns = core.SettleRuns
	// CutCopy starts a snapshot or clone on a replica.
	CutCopy = core.CutCopy
	// FinishCopy completes a snapshot or clone on a replica.
	FinishCopy = core.FinishCopy
	// EndCut aborts a snapshot or clone on a replica.
	EndCut = core.EndCut
	// ReadMarks reads the dirty bits of several replicas.
	ReadMarks = core.ReadMarks
	// Equalise repairs a range of one replica from another.
	Equalise = core.Equalise
	// Check repairs a range block by block, using checksums.
	Check = core.Check
	// CheckResult is the outcome of a Check.
	CheckResult = core.CheckResult
	// ListStale asks a replica which regions a crash would leave without trusted checksums.
	ListStale = core.ListStale
	// ReportScrub records the progress of a scrub.
	ReportScrub = core.ReportScrub
	// AskTurn waits until a resync, migration or scrub may take its next step.
	AskTurn = core.AskTurn
	// StoreLayout replaces a replica's layout record.
	StoreLayout = core.StoreLayout
	// StoreStamp raises a replica's stamp.
	StoreStamp = core.StoreStamp
	// HangUp closes the link to a remote replica.
	HangUp = core.HangUp
	// Place asks where to allocate extent groups.
	Place = core.Place
	// Replace asks where to migrate an extent group.
	Replace = core.Replace
	// MoveOver reports the end of a migration.
	MoveOver = core.MoveOver
	// ReportFull asks the planner what to do about a full disk.
	ReportFull = core.ReportFull
	// Send proposes a Command.
	Send = core.Send
	// ReadMap reads the volume's Map.
	ReadMap = core.ReadMap
	// CloseConn closes a client connection.
	CloseConn = core.CloseConn
	// Answer delivers the result of Core.Connect.
	Answer = core.Answer
	// Report publishes an Event.
	Report = core.Report
	// Retire reports that the Core has ended.
	Retire = core.Retire
)

// Status.
type (
	// VolumeStatus describes one open volume.
	VolumeStatus = core.VolumeStatus
	// MemberStatus describes one replica.
	MemberStatus = core.MemberStatus
	// MemberState is a replica's state as operators see it.
	MemberState = core.MemberState
	// Wait describes a request, or a new connection, that has waited long.
	Wait = core.Wait
	// WaitReason is what it waits for.
	WaitReason = core.WaitReason
)

// The reasons of a Wait.
const (
	WaitReplica  = core.WaitReplica
	WaitFlush    = core.WaitFlush
	WaitLease    = core.WaitLease
	WaitMetadata = core.WaitMetadata
	WaitQueue    = core.WaitQueue
)

// When a wait is reported, and when it counts as stuck.
const (
	LongWait  = core.LongWait
	StuckWait = core.StuckWait
)

// The states of a replica.
const (
	MemberIn      = core.MemberIn      // in sync and serving
	MemberAway    = core.MemberAway    // in sync but not serving; requests wait for it
	MemberJoining = core.MemberJoining // marked out and resyncing
	MemberOut     = core.MemberOut     // marked out and not resyncing
)

// The remedies for a full disk.
const (
	RemedyNone    = core.RemedyNone    // the on-full policy decides
	RemedyMove    = core.RemedyMove    // a move will make room
	RemedyMarkOut = core.RemedyMarkOut // the full replica is marked out
)

// MaxRunsPerBirth is the largest number of extent groups in one allocation.
//
// Deprecated: only the simulator needs it outside this package.
const MaxRunsPerBirth = core.MaxRunsPerBirth

// NewCore returns the state machine for a new grant. m is the map that came with the grant, before
// is the map read before the grant was requested, and now is the time on the clock of Core.Tick.
//
// Deprecated: only the simulator needs it outside this package.
func NewCore(g block.Geometry, m Map, now time.Duration, before Map) *Core {
	return core.New(g, m, now, before)
}
