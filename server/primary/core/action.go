package core

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/replica/member"
)

// Action is work that a Core asks of its driver. Each action's comment names the Core method that
// takes its result, if it has one. The driver calls that method exactly once, even after the core
// has ended.
type Action interface{ action() }

// SealReplica finds a replica's Handle and seals it. The result goes to Sealed.
type SealCopy struct {
	Copy   *Copy
	Volume VolumeInfo
	Seal   block.Seal
	Chosen bool // an operator chose this replica: fill its missing extents with zeros
}

// AskLease requests a read lease with Handle.GrantLease. The result goes to LeaseGranted.
type AskPromise struct{ Copy *Copy }

// EndLease releases a read lease with Handle.EndLease.
type EndPromise struct{ Member member.Replica }

// SyncReplica calls Handle.Sync. The result goes to Synced.
type SyncCopy struct{ Copy *Copy }

// AllocateGroups allocates extent groups with Handle.Allocate. The result goes to Allocated.
type BirthRuns struct {
	Copy *Copy
	Runs []block.RunIndex
}

// GrowReplica calls Handle.Grow. The result goes to Grown.
type GrowCopy struct {
	Copy *Copy
	Size int64
}

// ClearDirtyBits clears dirty bits with Handle.ClearDirtyBits. The result goes to Cleared.
type ClearMarks struct {
	Copy  *Copy
	Upto  block.Sequence
	Equal bool
	// Expire means that the volume is being written, and implies Equal. The driver should then call
	// ExpireMarks instead.
	Expire bool
}

// RestoreGroups recreates missing extents with Handle.Restore. The result goes to Restored.
type RestoreRuns struct {
	Copy *Copy
	Runs []block.RunIndex
}

// ArriveGroup allocates a migration's target with Handle.Arrive. The result goes to Arrived.
type ArriveRun struct {
	Copy *Copy
	Run  block.RunIndex
}

// SettleGroups cleans up after migrations with Handle.Settle. The result goes to Settled.
type SettleRuns struct {
	Copy       *Copy
	Here, Gone []block.RunIndex
}

// StartClone starts a snapshot or clone with Handle.StartClone. The result goes to CloneStarted.
type CutCopy struct {
	Copy   *Copy
	Member member.Replica
	Cut    block.Cut
}

// AwaitClone completes a clone with Handle.FinishClone. The result goes to CloneFinished.
type FinishCopy struct {
	Copy   *Copy
	Member member.Replica
	Volume block.VolumeID
}

// AbortClone aborts a clone with Handle.AbortClone.
type EndCut struct {
	Member member.Replica
	Volume block.VolumeID
}

// ReadMarks reads the union of several replicas' dirty bits. The result goes to Marked.
type ReadMarks struct {
	For *Copy // the replica that resyncs; nil for a reconciliation
	Of  []*Copy
}

// RepairRange repairs a range: it compares From and To, and writes the blocks that differ to To with
// the given sequence number. The result goes to RangeRepaired.
type Equalise struct {
	Op             *Op
	Offset, Length int64
	Sequence       block.Sequence
	From, To       *Copy
	All            bool // write the blocks that are equal too, which sets their dirty bits on To
	Paced          bool // it waited for its turn; see AskTurn
	MayBeSlow      bool // it should yield to clients as far as possible
}

// AbortSeal cancels a SealCopy that makes no progress. Its result still goes to Sealed.
type AbortSeal struct {
	Copy   *Copy
	Reason error
}

// HangUp closes the link to a remote replica, which fails its outstanding calls.
type HangUp struct{ Member member.Replica }

// Place calls Metadata.PlaceRuns. The result goes to Placed.
type Place struct{ Runs []block.RunIndex }

// Replace calls Metadata.ReplaceDisk once a migration slot is free. The result goes to Replaced.
type Replace struct{ Run block.RunIndex }

// MoveOver frees the migration slot that Replace took.
type MoveOver struct{}

// ReportFull calls Metadata.ReportFull. The result goes to FullReported.
type ReportFull struct {
	Disk block.DiskID
	Runs []block.RunIndex
}

// Send proposes a metadata command. The result goes to Proposed.
type Send struct {
	Fence   Fence
	Command Command
}

// ReadMap calls Metadata.ReadMap. The result goes to MapRead.
type ReadMap struct{}

// CloseConn asks a stream to close. The core accepts no more requests from it, and expects a call
// of Disconnect eventually.
type CloseConn struct {
	Conn   *Conn
	Reason error
}

// Answer delivers the result of Connect.
type Answer struct {
	Conn *Conn
	Err  error
}

// Report publishes an event to the log and to the cluster's event history.
type Report struct{ Event Event }

// Retire announces that the core has ended for good.
type Retire struct{ Reason error }

func (SealCopy) action()    {}
func (AskPromise) action()  {}
func (EndPromise) action()  {}
func (SyncCopy) action()    {}
func (BirthRuns) action()   {}
func (GrowCopy) action()    {}
func (ClearMarks) action()  {}
func (RestoreRuns) action() {}
func (ArriveRun) action()   {}
func (SettleRuns) action()  {}
func (CutCopy) action()     {}
func (FinishCopy) action()  {}
func (EndCut) action()      {}
func (Replace) action()     {}
func (MoveOver) action()    {}
func (ReadMarks) action()   {}
func (Equalise) action()    {}
func (HangUp) action()      {}
func (AbortSeal) action()   {}
func (Place) action()       {}
func (Send) action()        {}
func (ReadMap) action()     {}
func (CloseConn) action()   {}
func (Answer) action()      {}
func (Report) action()      {}
func (Retire) action()      {}
func (ReportFull) action()  {}
