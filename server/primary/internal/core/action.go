package core

import "github.com/gabion-storage/gabion/server/block"

// Action is something a Core wants done; the comment names the event that
// answers it. An action on a copy or a metadata call is answered exactly once,
// also when the core is over.
type Action interface{ action() }

// SealCopy finds the copy's Member and seals it. Sealed.
type SealCopy struct {
	Copy   *Copy
	Volume VolumeInfo
	Seal   block.Seal
	Chosen bool // nobody has what the copy lacks: it gets zeros there
}

// AskPromise calls the member's Promise. Promised.
type AskPromise struct{ Copy *Copy }

// EndPromise calls the member's EndPromise. No event.
type EndPromise struct{ Member Member }

// SyncCopy calls the member's Sync. Synced.
type SyncCopy struct{ Copy *Copy }

// BirthRuns calls the member's Birth. Born.
type BirthRuns struct {
	Copy *Copy
	Runs []block.RunIndex
}

// GrowCopy calls the member's Grow. Grown.
type GrowCopy struct {
	Copy *Copy
	Size int64
}

// ClearMarks calls the member's ClearMarks. Cleared.
type ClearMarks struct {
	Copy  *Copy
	Upto  block.Sequence
	Equal bool
}

// RestoreRuns calls the member's Restore. Restored.
type RestoreRuns struct {
	Copy *Copy
	Runs []block.RunIndex
}

// ArriveRun calls the member's Arrive. Arrived.
type ArriveRun struct {
	Copy *Copy
	Run  block.RunIndex
}

// SettleRuns calls the member's Settle. Settled.
type SettleRuns struct {
	Copy       *Copy
	Here, Gone []block.RunIndex
}

// CutCopy calls the member's Cut. Cut.
type CutCopy struct {
	Copy   *Copy
	Member Member
	Cut    block.Cut
}

// FinishCopy calls the member's FinishCut. CopyFinished.
type FinishCopy struct {
	Copy   *Copy
	Member Member
	Volume block.VolumeID
}

// EndCut calls the member's EndCut. No event.
type EndCut struct {
	Member Member
	Volume block.VolumeID
}

// ReadMarks reads and unites the marks of copies. Marked.
type ReadMarks struct {
	For *Copy // that joins; nil: for an evening
	Of  []*Copy
}

// Equalise compares a range of From and To, and gives To what differs, as
// operations with the given sequence. Equalised.
type Equalise struct {
	Op             *Op
	Offset, Length int64
	Sequence       block.Sequence
	From, To       *Copy
	All            bool // write the blocks that are equal too, which sets their dirty bits on To
}

// HangUp ends a member that is not used any more, and with it what it was asked for. No event.
type HangUp struct{ Member Member }

// Place calls PlaceRuns. Placed.
type Place struct{ Runs []block.RunIndex }

// Replace calls ReplaceDisk, when no others are moving too much. Replaced.
type Replace struct{ Run block.RunIndex }

// MoveOver says that what Replace began has ended. No event.
type MoveOver struct{}

// Send proposes a command. Proposed.
type Send struct {
	Fence   Fence
	Command Command
}

// ReadMap reads the map. MapRead.
type ReadMap struct{}

// CloseConn asks the stream to end; the core takes nothing from it any more. Disconnect, in time.
type CloseConn struct {
	Conn   *Conn
	Reason error
}

// Answer tells whoever called Connect how it ended. No event.
type Answer struct {
	Conn *Conn
	Err  error
}

// Report is for the log and the cell's history. No event.
type Report struct{ Event Event }

// Retire says that this core serves no more and never will. No event.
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
func (Place) action()       {}
func (Send) action()        {}
func (ReadMap) action()     {}
func (CloseConn) action()   {}
func (Answer) action()      {}
func (Report) action()      {}
func (Retire) action()      {}
