package metadata

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Level is the highest feature level that this binary can apply. Once it is released, a new command,
// field or enum value needs the next level. Proposers use View.Level.
const Level = 13

// OldestLevel is the lowest level of a server that this binary runs beside: that of the last release.
// No command is proposed at a lower level, even if a stopped node last announced one.
const OldestLevel = 12

// Level is the feature level in effect, which new commands carry: the highest that all nodes have
// announced, and never less than the state's or OldestLevel.
func (v *View) Level() uint32 {
	least := max(uint32(v.level), OldestLevel)
	if least >= Level || v.nodes.Len() == 0 { // the usual case need not visit the nodes
		return least
	}
	announced := uint32(Level)
	for n := range values(v.nodes) {
		announced = min(announced, n.FeatureLevel)
	}
	return max(least, announced)
}

// StoredLevel is the highest level of the commands that changed the state. After an upgrade it is
// below Level until a server registers.
func (v *View) StoredLevel() uint32 { return uint32(v.level) }

// AtOldestLevel returns the state without what the last release cannot read. It is only for encoding.
func (v *View) AtOldestLevel() *View {
	d := &draft{View: *v}
	d.level = min(v.level, OldestLevel)
	if d.archive = v.archive.refiled(d.level); v.settings != nil {
		d.editSettings().Repositories = nil
	}
	for vol := range values(v.volumes) {
		vol = vol.annotated()
		if state := vol.Schedules.GetBackup(); state != nil {
			state.LostBackupId = ""
		}
		if vol.Filling() || vol.Load.GetLive() {
			vol.suspendLoad()
			vol.Load.Live, vol.WantedSize = false, vol.Size
		}
		if vol.Baselines = nil; vol.Source != nil {
			vol.Source.Baseline = nil
		}
		d.store(vol)
	}
	return &d.View
}

// ErrNewer reports a command or a snapshot of a newer feature level. It wraps block.ErrFormat.
// Nothing was applied and the entry must not be skipped, so the server has to halt.
var ErrNewer = fmt.Errorf("%w: from a newer release", block.ErrFormat)

// Validate returns ErrNewer for a command that Apply could not apply in full: one of a higher
// level, of an unknown kind, or with an unknown field or enum value. Proposers call it first, so
// that a command which would halt every voter never reaches the log.
func Validate(c *metapb.Command) error {
	if c.GetLevel() > Level {
		return fmt.Errorf("%w: the command needs feature level %d, this binary has %d: upgrade this server",
			ErrNewer, c.GetLevel(), Level)
	}
	if name := unknownIn(c.ProtoReflect()); name != "" {
		return fmt.Errorf("%w: the command has an unknown field or value in %s: upgrade this server", ErrNewer, name)
	}
	if c.GetKind() == nil || c.GetSecurity() != nil && c.GetSecurity().GetKind() == nil {
		return fmt.Errorf("%w: the command is of an unknown kind: upgrade this server", ErrNewer)
	}
	if f := c.GetFenced(); f != nil && f.GetKind() == nil {
		return fmt.Errorf("%w: the fenced command is of an unknown kind: upgrade this server", ErrNewer)
	}
	return nil
}

// feature describes commands or fields of a level above OldestLevel. An older voter would halt at a
// command that uses them.
type feature struct {
	level       uint32
	description string
	usedBy      func(*metapb.Command) bool
}

// features lists those of Level. No log depends on it, because every release dry-runs a command
// before it logs it.
var features = []feature{
	{RepositoryLevel, "known backup repositories", func(c *metapb.Command) bool { return c.GetRecordRepository() != nil }},
	{RepositoryLevel, "the replacement of lost backups", func(c *metapb.Command) bool { return c.GetSchedule().GetReplace() != nil }},
	{13, "failing disks", namesFailingDisk},
	{omissionLevel, "snapshots without a failing disk", func(c *metapb.Command) bool { return c.GetFenced().GetFinishClone().GetFailedDiskId() != "" }},
	{batchLevel, "moves of several extent groups", func(c *metapb.Command) bool { return len(c.GetFenced().GetMoveExtentGroup().GetFurtherGroups()) > 0 }},
	{liveLevel, "live restores", restoresLive},
	{BaselineLevel, "backups without a kept snapshot", func(c *metapb.Command) bool { return c.GetCreateVolume().GetBackupSeries() != "" }},
}

func restoresLive(c *metapb.Command) bool {
	live := func(l *metapb.Load) bool { return l.GetLive() || len(l.GetMissing()) > 0 }
	return live(c.GetCreateVolume().GetLoad()) || live(c.GetUndo().GetOverwrite().GetLoad()) || c.GetReportRestore() != nil
}

// namesFailingDisk finds what only the leader's memory should hold. An older voter would halt at it.
func namesFailingDisk(c *metapb.Command) bool {
	return slices.ContainsFunc(slices.Concat(c.GetPutNode().GetDisks(), c.GetPutDisks().GetDisks()), func(d *metapb.Disk) bool {
		return d.GetImpairment() == metapb.Disk_FAILING || d.GetErrors().GetFailure() != ""
	})
}

// checkLevel refuses a command that uses a feature above its level.
func checkLevel(c *metapb.Command, features []feature) error {
	for _, f := range features {
		if c.GetLevel() < f.level && f.usedBy(c) {
			return fmt.Errorf("%w: this needs feature level %d (%s), but the cluster is at %d: upgrade the servers that `gabion node list -o json` shows at a lower feature level",
				block.ErrUnavailable, f.level, f.description, c.GetLevel())
		}
	}
	return nil
}

// unknownIn names the first message that has a field, or the first field that
// has an enum value, that this binary does not know; empty if there is none.
func unknownIn(m protoreflect.Message) protoreflect.FullName {
	if len(m.GetUnknown()) > 0 {
		return m.Descriptor().FullName()
	}
	var found protoreflect.FullName
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case f.Kind() == protoreflect.EnumKind:
			if f.Enum().Values().ByNumber(v.Enum()) == nil {
				found = f.FullName()
			}
		case f.Message() == nil:
		case f.IsList():
			for i := range v.List().Len() {
				if found = unknownIn(v.List().Get(i).Message()); found != "" {
					break
				}
			}
		default:
			found = unknownIn(v.Message())
		}
		return found == ""
	})
	return found
}
