package metadata

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The types of events that commands emit. DiskDrained marks the start of a drain and DiskKept its
// cancellation. In these frozen names, a "cut" is a snapshot or a clone, and a "copy" is a replica.
// MemberLeft and MemberJoined mean that a replica was marked out or in.
const (
	NodeRegistered        = "NodeRegistered"
	NodeDown              = "NodeDown"
	NodeUp                = "NodeUp"
	NodeRackChanged       = "NodeRackChanged"
	NodeRemoved           = "NodeRemoved"
	NodeCordoned          = "NodeCordoned"
	NodeUncordoned        = "NodeUncordoned"
	DiskOnline            = "DiskOnline"
	DiskFailed            = "DiskFailed"
	DiskRemoved           = "DiskRemoved"
	DiskFull              = "DiskFull"
	DiskDrained           = "DiskDrained"
	DiskKept              = "DiskKept"
	DiskLost              = "DiskLost"
	DiskRelieved          = "DiskRelieved"
	DiskTypeChanged       = "DiskTypeChanged"
	VolumeCreated         = "VolumeCreated"
	VolumeResizeRequested = "VolumeResizeRequested"
	VolumeGrown           = "VolumeGrown"
	VolumeReady           = "VolumeReady"
	VolumeDeleted         = "VolumeDeleted"
	PolicyChanged         = "PolicyChanged"
	WriteThroughConfirmed = "WriteThroughConfirmed"
	FlushRequested        = "FlushRequested"
	CutRequested          = "CutRequested"
	CutDropped            = "CutDropped"
	Attached              = "Attached"
	DetachRequested       = "DetachRequested"
	Detached              = "Detached"
	PrimaryGranted        = "PrimaryGranted"
	PrimaryOpened         = "PrimaryOpened"
	PrimaryRemoved        = "PrimaryRemoved"
	LossDeclared          = "LossDeclared"
	CacheEpochRaised      = "CacheEpochRaised"
	MemberLeft            = "MemberLeft"
	MemberJoined          = "MemberJoined"
	CopyMoved             = "CopyMoved"
	replicaRolledBack     = "ReplicaRolledBack"
	MovePlanned           = "MovePlanned"
	MovePaused            = "MovePaused"
	MoveResumed           = "MoveResumed"
	MoveCancelled         = "MoveCancelled"
	MoveFinished          = "MoveFinished"
	RebalanceChanged      = "RebalanceChanged"
	FormatStarted         = "FormatStarted"
	FormatDone            = "FormatDone"
	ConsumerRegistered    = "ConsumerRegistered"
	TLSChanged            = "TLSChanged"
	CARotationStarted     = "CARotationStarted"
	CARotationForced      = "CARotationForced"
	CARotationFinished    = "CARotationFinished"
	JoinTokenCreated      = "JoinTokenCreated"
	JoinTokensRevoked     = "JoinTokensRevoked"
	CredentialIssued      = "CredentialIssued"
	CredentialRevoked     = "CredentialRevoked"
	RevocationUndone      = "RevocationUndone"
	ChecksumsEnabled      = "ChecksumsEnabled"
	ScrubStarted          = "ScrubStarted"
	ScrubCancelled        = "ScrubCancelled"
	ScrubFinished         = "ScrubFinished"
	DiskCorrupting        = "DiskCorrupting"
)

// The types of a primary's events that mark a volume as damaged.
const (
	BlocksLost       = "BlocksLost"
	ReplicasDisagree = "ReplicasDisagree"
)

// EventsKept is how many of the newest events the state keeps individually.
const EventsKept = 1000

// maxMessage bounds an event's message, in bytes.
const maxMessage = 1024

// ring is the newest events in order of (index, ordinal).
//
// Successive Views share one array: each sees a window of it, and only the one
// goroutine that applies appends, behind every window. That is why a restored
// View gets an array of its own.
type ring struct {
	kept      []*metapb.Event
	forgotten uint64 // index of the newest event no longer kept
}

func (r ring) with(e *metapb.Event) ring {
	r.kept = append(r.kept, e)
	if len(r.kept) > EventsKept {
		r.forgotten = r.kept[0].Index
		r.kept = r.kept[1:]
	}
	return r
}

// own returns a View that shares no growing array with v.
func (v *View) own() *View {
	w := *v
	w.events.kept = slices.Clip(slices.Clone(v.events.kept))
	w.numbered = slices.Clip(slices.Clone(v.numbered))
	return &w
}

// emit records an event of the command that is being applied. Messages may differ between releases,
// so no rule may depend on one.
func (d *draft) emit(e *metapb.Event, format string, args ...any) {
	e.Index, e.Time, e.Ordinal, e.Actor = d.index, d.time, uint32(len(d.emitted)), d.actor
	if format != "" {
		e.Message = fmt.Sprintf(format, args...)
	}
	e.Routine = d.rules.marksRoutineEvents() && d.isRoutine(e)
	d.emitted = append(d.emitted, e)
	if len(d.events.kept) == EventsKept && max(d.rules, d.level).archivesEvents() && !d.events.kept[0].Routine {
		d.archive = d.archive.with(d.events.kept[0], d.level)
	}
	d.events = d.events.with(e)
}

// emitVolume records an event about a volume.
func (d *draft) emitVolume(kind string, v *volume, node, format string, args ...any) {
	d.emit(&metapb.Event{Type: kind, VolumeId: v.Id, VolumeName: v.Name, Node: node}, format, args...)
}

func (d *draft) recordEvent(c *metapb.RecordEvent) error {
	e := proto.CloneOf(c.GetEvent())
	if e == nil {
		return fmt.Errorf("%w: no event to record", block.ErrInvalid)
	}
	if !eventType(e.Type) {
		return fmt.Errorf("%w: event type %.80q is not a CamelCase word of at most 64 letters", block.ErrInvalid, e.Type)
	}
	if len(e.Message) > maxMessage {
		return fmt.Errorf("%w: the message of event %s has %d bytes; at most %d are kept",
			block.ErrInvalid, e.Type, len(e.Message), maxMessage)
	}
	if max(len(e.VolumeId), len(e.VolumeName), len(e.Node), len(e.DiskId)) > maxNodeName {
		return fmt.Errorf("%w: event %s has an id or a name longer than %d bytes", block.ErrInvalid, e.Type, maxNodeName)
	}
	if id, err := parseVolume(e.VolumeId); err == nil && e.VolumeName == "" {
		e.VolumeName = d.Volume(id).GetName()
	}
	d.emit(e, "")
	d.noteDamage(e)
	return nil
}

func eventType(s string) bool {
	const upper, lower = "ABCDEFGHIJKLMNOPQRSTUVWXYZ", "abcdefghijklmnopqrstuvwxyz"
	return s != "" && len(s) <= 64 && strings.Contains(upper, s[:1]) && strings.Trim(s, upper+lower) == ""
}

// BackupConsumer is the name under which scheduled backups attach their snapshots.
const BackupConsumer = "gabion-backup-schedule"

// isRoutine reports whether an event is an expected step of a flush, a scheduled backup or a
// standby. Such events are emitted because nodes act on them, but the history omits them.
func (d *draft) isRoutine(e *metapb.Event) bool {
	if d.routine || e.Type == FlushRequested {
		return true
	}
	v := d.lookupText(e.VolumeId)
	if d.isRoundEvent(v, e.Type) {
		return true
	}
	ofBackup := v.GetSchedules().GetMadeBy() == backupSchedule
	switch e.Type {
	case VolumeReady:
		return ofBackup
	case Attached, DetachRequested, Detached:
		return ofBackup && e.Node == BackupConsumer
	case PrimaryGranted, PrimaryOpened: // a detached volume opens only to take the snapshot
		return ofBackup || len(v.attachments) == 0 && len(v.GetPendingClones()) == 1 && v.PendingClones[0] == v.Schedules.GetBackup().GetRunning().GetSnapshotId()
	}
	return false
}
