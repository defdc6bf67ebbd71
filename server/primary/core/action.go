package core

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// Action is work that a Core asks of its driver. Each action's comment names the Core method that
// takes its result, if it has one. The driver calls that method exactly once, even after the core
// has ended.
type Action interface{ action() }

// SealReplica finds a replica's Handle and seals it. The result goes to Sealed.
type SealReplica struct {
	Replica *Replica
	Volume  VolumeInfo
	Seal    block.Seal
	Chosen  bool // an operator chose this replica: fill its missing extents with zeros
}

// AskLease requests a read lease with Handle.GrantLease. The result goes to LeaseGranted.
type AskLease struct{ Replica *Replica }

// EndLease releases a read lease with Handle.EndLease.
type EndLease struct{ Handle replicaio.Replica }

// SyncReplica calls Handle.Sync. The result goes to Synced.
type SyncReplica struct{ Replica *Replica }

// AllocateGroups allocates extent groups with Handle.Allocate. The result goes to Allocated.
type AllocateGroups struct {
	Replica      *Replica
	ExtentGroups []block.GroupIndex
}

// GrowReplica calls Handle.Grow. The result goes to Grown.
type GrowReplica struct {
	Replica *Replica
	Size    int64
}

// ClearDirtyBits clears dirty bits with Handle.ClearDirtyBits. The result goes to Cleared.
type ClearDirtyBits struct {
	Replica *Replica
	Upto    block.Sequence
	Equal   bool
	// Expire means that the volume is being written, and implies Equal. The driver should then call
	// ExpireDirtyBits instead.
	Expire bool
}

// RestoreGroups recreates missing extents with Handle.Restore. The result goes to Restored.
type RestoreGroups struct {
	Replica      *Replica
	ExtentGroups []block.GroupIndex
}

// ArriveGroups allocates a migration's target with Handle.Arrive. The result goes to Arrived.
type ArriveGroups struct {
	Replica      *Replica
	ExtentGroups []block.GroupIndex
}

// SettleGroups cleans up after migrations with Handle.Settle. The result goes to Settled.
type SettleGroups struct {
	Replica    *Replica
	Here, Gone []block.GroupIndex
}

// StartClone starts a snapshot or clone with Handle.StartClone. The result goes to CloneStarted.
type StartClone struct {
	Replica *Replica
	Handle  replicaio.Replica
	Clone   block.Clone
}

// AwaitClone completes a clone with Handle.FinishClone. The result goes to CloneAwaited.
type AwaitClone struct {
	Replica *Replica
	Handle  replicaio.Replica
	Volume  block.VolumeID
}

// AbortClone aborts a clone with Handle.AbortClone.
type AbortClone struct {
	Handle replicaio.Replica
	Volume block.VolumeID
}

// ReadDirtyBits reads the union of several replicas' dirty bits. The result goes to DirtyBitsRead.
type ReadDirtyBits struct {
	For *Replica // the replica that resyncs; nil for a reconciliation
	Of  []*Replica
}

// RepairRange repairs a range: it compares From and To, and writes the blocks that differ to To with
// the given sequence number. The result goes to RangeRepaired.
type RepairRange struct {
	Op             *Op
	Offset, Length int64
	Sequence       block.Sequence
	From, To       *Replica
	All            bool // write the blocks that are equal too, which sets their dirty bits on To
	Paced          bool // it waited for its turn; see AskTurn
	MayBeSlow      bool // it should yield to clients as far as possible
}

// AbortSeal cancels a SealReplica that makes no progress. Its result still goes to Sealed.
type AbortSeal struct {
	Replica *Replica
	Reason  error
}

// HangUp closes the link to a remote replica, which fails its outstanding calls.
type HangUp struct{ Handle replicaio.Replica }

// Place calls Metadata.PlaceRuns. The result goes to Placed.
type Place struct{ ExtentGroups []block.GroupIndex }

// Replace calls Metadata.ReplaceDisk once a migration slot is free. The result goes to Replaced.
type Replace struct{ ExtentGroup block.GroupIndex }

// MoveOver frees the migration slot that Replace took.
type MoveOver struct{}

// ReportFull calls Metadata.ReportFull. The result goes to FullReported.
type ReportFull struct {
	Disk         block.DiskID
	ExtentGroups []block.GroupIndex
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

func (SealReplica) action()    {}
func (AskLease) action()       {}
func (EndLease) action()       {}
func (SyncReplica) action()    {}
func (AllocateGroups) action() {}
func (GrowReplica) action()    {}
func (ClearDirtyBits) action() {}
func (RestoreGroups) action()  {}
func (ArriveGroups) action()   {}
func (SettleGroups) action()   {}
func (StartClone) action()     {}
func (AwaitClone) action()     {}
func (AbortClone) action()     {}
func (Replace) action()        {}
func (MoveOver) action()       {}
func (ReadDirtyBits) action()  {}
func (RepairRange) action()    {}
func (HangUp) action()         {}
func (AbortSeal) action()      {}
func (Place) action()          {}
func (Send) action()           {}
func (ReadMap) action()        {}
func (CloseConn) action()      {}
func (Answer) action()         {}
func (Report) action()         {}
func (Retire) action()         {}
func (ReportFull) action()     {}
