package metadata

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/eventlog"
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

// archivedPerTopic is how many events or groups the archive keeps of each topic.
const archivedPerTopic = 500

// topic is a part of the archive with its own bound.
type topic int

const (
	topicLoss topic = iota
	topicVolumes
	topicHardware
	topicCluster
	topics
)

// topicOf takes the level of the state, because a snapshot does not store the topics.
func topicOf(e *metapb.Event, level rules) topic {
	switch e.GetType() {
	case "BlocksUnverified":
		if level.archivesDoubtAsLoss() {
			return topicLoss
		}
	case BlocksLost, ReplicasDisagree, LossDeclared, replicaRolledBack, CacheEpochRaised, "BlocksOutvoted", "ExtentsLost":
		return topicLoss
	case ConsumerRegistered: // an autoscaler adds consumers all day
		return topicVolumes
	case CredentialRevoked:
		return topicCluster
	}
	switch {
	case e.GetVolumeId() != "":
		return topicVolumes
	case e.GetNode() != "" || e.GetDiskId() != "":
		return topicHardware
	}
	return topicCluster
}

// archive holds the events that have left the ring; see HISTORY.md. Views share its lists, so a
// list is replaced and never modified.
type archive [topics][]*metapb.EventGroup

func (a archive) with(e *metapb.Event, level rules) archive {
	t := topicOf(e, level)
	list := append(make([]*metapb.EventGroup, 0, len(a[t])+1), a[t]...)
	list = eventlog.Add(list, e)
	a[t] = list[max(0, len(list)-archivedPerTopic):]
	return a
}

// refiled returns the archive by the topics of another level.
func (a archive) refiled(level rules) (next archive) {
	for _, g := range slices.SortedFunc(slices.Values(a.groups()), func(g, h *metapb.EventGroup) int { return eventlog.Compare(g.First, h.First) }) {
		t := topicOf(g.First, level)
		next[t] = append(next[t][max(0, len(next[t])+1-archivedPerTopic):], g)
	}
	return next
}

func (a archive) groups() []*metapb.EventGroup { return slices.Concat(a[:]...) }

// History returns the retained events that match a request, oldest first, with bursts grouped. The
// caller must not modify the groups.
func (v *View) History(q *metapb.ListEventsRequest) []*metapb.EventGroup {
	return eventlog.Select(q, v.archive.groups(), v.events.kept)
}

func checkArchive(v *View) error {
	for _, list := range v.archive {
		if len(list) > archivedPerTopic {
			return broken("%d events of one topic are archived", len(list))
		}
		for i, g := range list {
			e := g.First
			switch {
			case !eventType(e.GetType()):
				return broken("archived event of index %d has type %q", e.GetIndex(), e.GetType())
			case g.Count != 1 && g.Count < eventlog.BurstSize:
				return broken("the archived group of index %d counts %d events", e.Index, g.Count)
			case g.LastIndex < e.Index || g.LastIndex > v.events.forgotten:
				return broken("an archived group spans indexes %d to %d, and the ring follows %d", e.Index, g.LastIndex, v.events.forgotten)
			case i > 0 && eventlog.Compare(list[i-1].First, e) >= 0:
				return broken("archived event %d of index %d is out of order", e.Ordinal, e.Index)
			}
		}
	}
	return nil
}
