package metadata

import (
	"fmt"
	"slices"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// State is the state machine. Apply and Restore are called by one goroutine at
// a time; View by anyone at any time.
type State struct{ view atomic.Pointer[View] }

// New returns the empty state, before InitCluster.
func New() *State {
	s := &State{}
	s.view.Store(emptyView())
	return s
}

// View returns the state as of now, in constant time and without a lock.
func (s *State) View() *View { return s.view.Load() }

// Restore replaces the state, after Decode.
func (s *State) Restore(v *View) { s.view.Store(v.own()) }

// Result is the outcome of a command.
type Result struct {
	// Err is the reason for a refusal and wraps a block sentinel; the command then changed nothing.
	// Raft commits refused commands too, so callers must check Err as well as Raft's error. If Err
	// wraps ErrNewer, no later command may be applied and the server must halt.
	Err error
	// Value is the affected object after the command: *metapb.Volume (CreateVolume, ResizeVolume,
	// SetPolicy, SetFormat, DeclareLost, StartScrub and all fenced commands), *metapb.Attachment
	// (AttachVolume, with its token; DetachVolume, while revoking), *metapb.Grant,
	// *metapb.RebalanceSettings, *metapb.Node (CordonNode), *metapb.Disk (SetDiskType),
	// *metapb.CutGroupResponse (CreateGroup), *metapb.ShareClient (a share's add),
	// *metapb.BackupPolicy (SetBackupPolicy), or nil.
	Value proto.Message
	// Events are the events that the command emitted, in order. The View has them too.
	Events []*metapb.Event
	// Changed is false if the command was refused or had nothing to do.
	Changed bool
}

// Apply applies the command of a log entry. index is the entry's and must be
// above that of every command before; anything else is a broken log and
// panics.
func (s *State) Apply(index uint64, c *metapb.Command) Result {
	next, r := s.View().step(index, c)
	s.view.Store(next)
	return r
}

// Try returns the result that Apply would if c were the next command, without changing anything.
// After a linearizable read, a caller may return a refusal or a no-op directly and save a log
// entry.
func (v *View) Try(c *metapb.Command) Result {
	w := *v
	w.events.kept, w.numbered = slices.Clip(v.events.kept), slices.Clip(v.numbered) // not ours to append to
	_, r := w.step(v.index+1, c)
	return r
}

// step returns the View after a command, which is v itself if the command is newer.
func (v *View) step(index uint64, c *metapb.Command) (*View, Result) {
	if err := Validate(c); err != nil {
		return v, Result{Err: err}
	}
	if index <= v.index {
		panic(fmt.Sprintf("metadata: entry %d applied after entry %d", index, v.index))
	}
	d := &draft{View: *v, time: c.GetTime(), rules: rules(c.GetLevel()), actor: c.GetActor()}
	d.index = index
	value, err := d.apply(c)
	if err != nil {
		refused := *v
		refused.index = index
		return &refused, Result{Err: err}
	}
	changed := d.changes(v)
	if changed {
		d.raise(v.level)
	}
	return &d.View, Result{Value: value, Events: d.emitted, Changed: changed}
}

// draft is the next View under construction. Objects shared with the previous View are replaced,
// never modified, so a refusal simply discards the draft.
type draft struct {
	View
	time    int64
	actor   string
	rules   rules // of the command's feature level
	emitted []*metapb.Event
	routine bool // the command creates or deletes the snapshot of a scheduled backup or a standby
}

// logPosition returns the position of the command, or nil if its level records none.
func (d *draft) logPosition() *metapb.Position {
	if !d.rules.recordsPositions() {
		return nil
	}
	return &metapb.Position{Epoch: d.epoch, Index: d.index}
}

// changes reports whether anything but the index differs from the previous View. Unchanged objects
// keep their identity, so comparing pointers suffices.
func (d *draft) changes(from *View) bool {
	return d.cluster != from.cluster || d.nodes != from.nodes || d.disks != from.disks || d.volumes != from.volumes ||
		d.names != from.names || d.tombstones != from.tombstones || d.consumers != from.consumers ||
		d.security != from.security || d.settings != from.settings || d.level != from.level || len(d.emitted) > 0
}

// apply runs a valid command on the draft.
//
//nolint:funlen // one case for each command, which is easier to read as a single list
func (d *draft) apply(c *metapb.Command) (proto.Message, error) {
	if d.cluster == nil && c.GetInitCluster() == nil {
		return nil, fmt.Errorf("%w: the cluster is not initialised: start a server with --bootstrap", block.ErrPrecondition)
	}
	if err := checkLevel(c, features); err != nil {
		return nil, err
	}
	switch k := c.GetKind().(type) {
	case *metapb.Command_InitCluster:
		return nil, d.initCluster(k.InitCluster)
	case *metapb.Command_Security:
		return nil, d.applySecurity(k.Security)
	case *metapb.Command_PutNode:
		return nil, d.putNode(k.PutNode)
	case *metapb.Command_PutDisks:
		return nil, d.putDisks(k.PutDisks)
	case *metapb.Command_CreateVolume:
		return result(d.createVolume(k.CreateVolume, nil))
	case *metapb.Command_CreateGroup:
		return result(d.createGroup(k.CreateGroup))
	case *metapb.Command_ResizeVolume:
		return result(d.resizeVolume(k.ResizeVolume))
	case *metapb.Command_DeleteVolume:
		return nil, d.deleteVolume(k.DeleteVolume)
	case *metapb.Command_Undo:
		return result(d.applyUndo(k.Undo))
	case *metapb.Command_AttachVolume:
		return result(d.attachVolume(k.AttachVolume))
	case *metapb.Command_DetachVolume:
		return result(d.detachVolume(k.DetachVolume))
	case *metapb.Command_Share:
		return result(d.applyShare(k.Share))
	case *metapb.Command_GrantPrimary:
		return result(d.grantPrimary(k.GrantPrimary))
	case *metapb.Command_PinPrimary:
		return result(d.pinPrimary(k.PinPrimary))
	case *metapb.Command_Fenced:
		return result(d.applyFenced(k.Fenced))
	case *metapb.Command_RecordEvent:
		return nil, d.recordEvent(k.RecordEvent)
	case *metapb.Command_SetFormat:
		return result(d.setFormat(k.SetFormat))
	case *metapb.Command_PutConsumer:
		return nil, d.putConsumer(k.PutConsumer)
	case *metapb.Command_AddDisk:
		return nil, d.addDisk(k.AddDisk)
	case *metapb.Command_RemoveDisk:
		return nil, d.removeDisk(k.RemoveDisk)
	case *metapb.Command_RemoveNode:
		return nil, d.removeNode(k.RemoveNode)
	case *metapb.Command_ReadmitNode:
		return nil, d.readmitNode(k.ReadmitNode)
	case *metapb.Command_SetMaintenance:
		return nil, d.setMaintenance(k.SetMaintenance)
	case *metapb.Command_SetDefaultReplicas:
		return nil, d.setDefaultReplicas(k.SetDefaultReplicas.GetReplicas())
	case *metapb.Command_DeclareLost:
		return result(d.declareLost(k.DeclareLost))
	case *metapb.Command_MarkDisks:
		return nil, d.markDisks(k.MarkDisks)
	case *metapb.Command_PlanMoves:
		return nil, d.planMoves(k.PlanMoves)
	case *metapb.Command_SetPolicy:
		return result(d.setPolicy(k.SetPolicy))
	case *metapb.Command_SetRebalance:
		return result(d.setRebalance(k.SetRebalance))
	case *metapb.Command_SetOvercommit:
		return nil, d.setOvercommit(k.SetOvercommit.GetRatio())
	case *metapb.Command_CordonNode:
		return result(d.cordonNode(k.CordonNode))
	case *metapb.Command_SetDeparture:
		return nil, d.setDeparture(k.SetDeparture)
	case *metapb.Command_PermitStop:
		return nil, d.permitStop(k.PermitStop)
	case *metapb.Command_SetDiskType:
		return result(d.setDiskType(k.SetDiskType))
	case *metapb.Command_StartScrub:
		return result(d.startScrub(k.StartScrub))
	case *metapb.Command_CancelScrub:
		return nil, d.cancelScrub(k.CancelScrub)
	case *metapb.Command_ReportScrub:
		return nil, d.reportScrub(k.ReportScrub)
	case *metapb.Command_ReportRestore:
		return nil, d.reportRestore(k.ReportRestore)
	case *metapb.Command_ReportStamps:
		return nil, d.reportStamps(k.ReportStamps)
	case *metapb.Command_RecordOutage:
		return nil, d.recordOutage(k.RecordOutage)
	case *metapb.Command_RecordCorruption:
		return nil, d.recordCorruption(k.RecordCorruption)
	case *metapb.Command_DrainCorrupting:
		return nil, d.drainCorrupting(k.DrainCorrupting)
	case *metapb.Command_RevertVolume:
		return result(d.revertVolume(k.RevertVolume))
	case *metapb.Command_UpdateLoad:
		return result(d.updateLoad(k.UpdateLoad))
	case *metapb.Command_Recovery:
		return nil, d.applyRecovery(k.Recovery)
	case *metapb.Command_SetBackupPolicy:
		return result(d.setBackupPolicy(k.SetBackupPolicy))
	case *metapb.Command_DeleteBackupPolicy:
		return nil, d.deleteBackupPolicy(k.DeleteBackupPolicy.GetNamespace())
	case *metapb.Command_RecordRepository:
		return nil, d.recordRepository(k.RecordRepository)
	case *metapb.Command_Schedule:
		return result(d.applySchedule(k.Schedule))
	}
	panic(fmt.Sprintf("metadata: Validate let %T pass", c.GetKind()))
}

// result keeps a typed nil from becoming a non-nil Value.
func result[T interface {
	comparable
	proto.Message
}](value T, err error) (proto.Message, error) {
	var none T
	if err != nil || value == none {
		return nil, err
	}
	return value, nil
}
