package metadata

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Level is the highest feature level that this binary can apply. Proposers use View.Level instead,
// because a level above 1 takes effect only when all nodes have announced it.
const Level = LevelSpace

// OldestLevel is the lowest level of a server that this binary runs beside: that of the last release.
// No command is proposed at a lower level, even if a stopped node last announced one.
const OldestLevel = 12

// The feature levels, each with what it added. Those up to 12 are released, and so closed: a new
// command, field or enum value needs level 13.
const (
	levelFirst = 1
	// levelConsumers adds SetFormat, PutConsumer, the rack and file system of a volume, read-only
	// attachments to several nodes, and the limit of volumes per consumer.
	levelConsumers = 2
	// LevelTerms adds Attachment.foreign and Attachment.alone, and allows tabs and line ends in
	// volume names.
	LevelTerms = 3
	// LevelServers adds clusters of several servers: node removal and data directory ids.
	LevelServers = 4
	// LevelCopies adds replication across nodes. Replicas are marked out and in individually, and a
	// run can be allocated while some of its disks are unreachable.
	LevelCopies = 5
	// LevelLosses adds DeclareLost, the reason for a grant, Attachment.device, and the deletion of
	// a volume that is being detached.
	LevelLosses = 6
	// LevelMoves adds draining and rebuilding. A node can be removed while its disks are members,
	// provided that they hold no run.
	LevelMoves = 7
	// LevelCuts adds snapshots and clones.
	LevelCuts = 8
	// LevelFileSizes adds the largest file that a disk can hold, and rewords event messages. A
	// failed disk prevents a snapshot only if it holds the last in-sync replica of an extent group.
	LevelFileSizes = 9
	// LevelPlanner adds planned moves, policy changes, disk types and cordons. A release adds at
	// most one level, so it shares its number.
	LevelPlanner = LevelFileSizes
	// LevelSecurity adds TLS, the actors of events, and encrypted volumes.
	LevelSecurity = LevelFileSizes
	// LevelSharing adds attachments that several nodes can write through.
	LevelSharing = LevelFileSizes
	// LevelClaims adds rate limits, and the Kubernetes claim of a volume.
	LevelClaims = LevelFileSizes
	// LevelChecksums adds block checksums, scrubs and the history of corruption.
	LevelChecksums = LevelFileSizes
	// LevelBackups adds restores, imports, reverts, schedules and quorum recovery.
	LevelBackups = LevelFileSizes
	// LevelHistory adds the archive of older events, and the outages of nodes.
	LevelHistory = LevelFileSizes
	// LevelHealth adds the detection of servers and disks that work only in part, standbys,
	// locality, flushed and group snapshots, and shared file systems.
	LevelHealth = 10
	// LevelReplacement adds the replacement of nodes and disks without a spare, maintenance,
	// changes of the default number of replicas, backup policies, logged snapshots, and
	// preallocation.
	LevelReplacement = 11
	// LevelSpace adds the reclaiming of single replicas and of backups' snapshots, and restores in
	// place that discard the old content.
	LevelSpace = 12
)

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

// feature describes the commands and fields that a level added. An older voter would halt at a
// command that uses them.
type feature struct {
	level       uint32
	description string
	usedBy      func(*metapb.Command) bool
}

// features is in ascending order of level.
var features = []feature{
	{levelConsumers, "CSI consumers, racks and formatting", func(c *metapb.Command) bool {
		v := c.GetCreateVolume()
		return c.GetSetFormat() != nil || c.GetPutConsumer() != nil || v.GetRack() != "" || v.GetPolicy().GetFsType() != ""
	}},
	{LevelTerms, "attachment options, tabs and line ends in names", func(c *metapb.Command) bool {
		a := c.GetAttachVolume().GetAttachment()
		return a.GetForeign() || a.GetAlone() || strings.ContainsAny(c.GetCreateVolume().GetName(), space)
	}},
	{LevelServers, "several servers", func(c *metapb.Command) bool {
		n := c.GetPutNode().GetNode()
		return c.GetRemoveNode() != nil || n.GetDirectory() != "" || n.GetRole() != metapb.Node_ROLE_UNSPECIFIED
	}},
	{LevelCopies, "replication", func(c *metapb.Command) bool {
		f := c.GetFenced()
		return f.GetLeave() != nil || f.GetJoin() != nil || slices.ContainsFunc(f.GetCommitRuns().GetMembers(), isOut)
	}},
	{LevelLosses, "declared losses, handovers and device attachments", func(c *metapb.Command) bool {
		g := c.GetGrantPrimary()
		return c.GetDeclareLost() != nil || g.GetWhy() != "" || g.GetResigned() > 0 || c.GetAttachVolume().GetAttachment().GetDevice()
	}},
	{LevelMoves, "draining and rebuilding", func(c *metapb.Command) bool {
		return c.GetMarkDisks() != nil || c.GetFenced().GetMoveRun() != nil || setsMigrationFields(c)
	}},
	{LevelCuts, "snapshots and clones", func(c *metapb.Command) bool {
		v, f := c.GetCreateVolume(), c.GetFenced()
		return v.GetSource() != "" || v.GetSnapshot() || f.GetTakeCut() != nil || f.GetFinishCut() != nil || c.GetDeleteVolume().GetVersion() != 0
	}},
	{LevelPlanner, "adding and removing disks online", func(c *metapb.Command) bool {
		return c.GetAddDisk() != nil || c.GetRemoveDisk() != nil || slices.ContainsFunc(disksIn(c), (*metapb.Disk).GetRemoved)
	}},
	{LevelFileSizes, "file size limits", func(c *metapb.Command) bool {
		return slices.ContainsFunc(disksIn(c), func(d *metapb.Disk) bool { return d.GetMaxFileSize() != 0 })
	}},
	{LevelPlanner, "rebalancing", func(c *metapb.Command) bool {
		return c.GetPlanMoves() != nil || c.GetSetRebalance() != nil || c.GetPinPrimary() != nil || c.GetFenced().GetLeave().GetFull() ||
			slices.ContainsFunc(slices.Concat(membersIn(c), c.GetFenced().GetMoveRun().GetMembers()), (*metapb.Member).GetFull)
	}},
	{LevelPlanner, "policy changes", func(c *metapb.Command) bool {
		f := c.GetFenced()
		return c.GetSetPolicy() != nil || c.GetCreateVolume().GetConverge() || f.GetDropReplica() != nil || f.GetConfirmWriteThrough() != nil
	}},
	{LevelPlanner, "cordons", func(c *metapb.Command) bool {
		return c.GetCordonNode() != nil || c.GetPutNode().GetNode().GetCordoned()
	}},
	{LevelPlanner, "disk types", func(c *metapb.Command) bool {
		return c.GetSetDiskType() != nil || c.GetCreateVolume().GetPolicy().GetDiskType() != "" || slices.ContainsFunc(disksIn(c), hasTraits)
	}},
	{LevelSharing, "shared attachments", func(c *metapb.Command) bool {
		a := c.GetAttachVolume().GetAttachment()
		return a.GetShared() || a.GetSoleWriter()
	}},
	{LevelSecurity, "TLS", func(c *metapb.Command) bool {
		return c.GetSecurity() != nil || c.GetInitCluster().GetSecurity() != nil || c.GetActor() != "" || c.GetRecordEvent().GetEvent().GetActor() != ""
	}},
	{LevelSecurity, "encrypted volumes", func(c *metapb.Command) bool {
		return c.GetCreateVolume().GetPolicy().GetEncrypted()
	}},
	{LevelClaims, "claims", func(c *metapb.Command) bool { return c.GetCreateVolume().GetClaim() != nil }},
	{LevelClaims, "rate limits", func(c *metapb.Command) bool {
		p := c.GetCreateVolume().GetPolicy()
		return p != nil && (p.Iops != nil || p.Throughput != nil)
	}},
	{LevelChecksums, "checksums and scrubs", func(c *metapb.Command) bool {
		p := c.GetCreateVolume().GetPolicy()
		return p != nil && p.Checksums != nil || c.GetStartScrub() != nil || c.GetCancelScrub() != nil || c.GetReportScrub() != nil ||
			c.GetRecordCorruption() != nil || c.GetDrainCorrupting() != nil ||
			slices.ContainsFunc(disksIn(c), func(d *metapb.Disk) bool { return d.GetErrors() != nil || d.GetCorruption() != nil })
	}},
	{LevelBackups, "reverts", func(c *metapb.Command) bool { return c.GetRevertVolume() != nil }},
	{LevelBackups, "changed blocks", func(c *metapb.Command) bool { return c.GetFenced().GetTakeCut().GetIdentical() }},
	{LevelBackups, "restores and imports", func(c *metapb.Command) bool {
		return c.GetUpdateLoad() != nil || c.GetCreateVolume().GetLoad() != nil
	}},
	{LevelBackups, "quorum recovery", func(c *metapb.Command) bool { return c.GetRecovery() != nil }},
	{LevelBackups, "schedules", usesSchedules},
	{LevelHistory, "outages", func(c *metapb.Command) bool { return c.GetRecordOutage() != nil }},
	{LevelHealth, "stamps", usesStamps},
	{LevelHealth, "standby volumes", usesStandby},
	{LevelHealth, "changing the overcommit ratio", func(c *metapb.Command) bool { return c.GetSetOvercommit() != nil }},
	{LevelHealth, "locality", usesLocality},
	{LevelHealth, "group snapshots", usesGroups},
	{LevelHealth, "shared file systems", func(c *metapb.Command) bool { return c.GetShare() != nil }},
	{LevelHealth, "flushed snapshots", func(c *metapb.Command) bool {
		return c.GetCreateVolume().GetFlush() != nil || c.GetSchedule().GetBegin().GetFlush() != nil
	}},
	{LevelReplacement, "departures", usesDepartures},
	{LevelReplacement, "partial and dissolved groups", splitsGroups},
	{LevelReplacement, "swapping disks", func(c *metapb.Command) bool {
		return c.GetRemoveDisk().GetSwap() ||
			slices.ContainsFunc(disksIn(c), func(d *metapb.Disk) bool { return d.GetLocation() != nil || d.GetSwapping() })
	}},
	{LevelReplacement, "undeletes and restores in place", usesUndo},
	{LevelReplacement, "readmission", usesReadmission},
	{LevelReplacement, "maintenance", usesMaintenance},
	{LevelReplacement, "preallocation", usesPreallocation},
	{LevelReplacement, "backup policies and tiers of retention", usesBackupPolicies},
	{LevelReplacement, "counting proven repairs", func(c *metapb.Command) bool { return c.GetReportScrub().GetScrub().GetProven() != 0 }},
	{LevelReplacement, "changing the default number of replicas", func(c *metapb.Command) bool { return c.GetSetDefaultReplicas() != nil }},
	{LevelSpace, "finishing a revert without a full disk", func(c *metapb.Command) bool {
		return c.GetFenced().GetFinishCut().GetFullDiskId() != ""
	}},
	{LevelSpace, "reclaiming space", func(c *metapb.Command) bool {
		return c.GetUndo().GetReclaim() != nil || c.GetUndo().GetRelease() != nil
	}},
	{LevelSpace, "changing a volume's claim", changesClaims},
	{LevelSpace, "discarding the old content in a restore", func(c *metapb.Command) bool { return c.GetUndo().GetOverwrite().GetDiscard() }},
	{LevelSpace, "order and age without a clock", usesClockRecords},
	{LevelSpace, "skipping temporary claims, and expiring the backups of purged volumes", setsPolicyScope},
	{LevelSpace, "permits to stop, and servers that return", usesPermits},
}

// needs returns the newest feature that a command uses, or the zero feature if it uses none.
func needs(c *metapb.Command) feature {
	for _, f := range slices.Backward(features) {
		if f.usedBy(c) {
			return f
		}
	}
	return feature{}
}

// setsMigrationFields reports whether a command sets fields that only the metadata service derives.
// Apply ignores them, but an older voter would halt at them.
func setsMigrationFields(c *metapb.Command) bool {
	return slices.ContainsFunc(membersIn(c), func(m *metapb.Member) bool { return m.GetMovedGeneration() > 0 || m.GetLeaving() || m.GetLeftover() }) ||
		slices.ContainsFunc(disksIn(c), func(d *metapb.Disk) bool { return d.GetDrained() || d.GetLost() || d.GetRuns() != 0 })
}

func membersIn(c *metapb.Command) []*metapb.Member {
	f := c.GetFenced()
	return slices.Concat(f.GetTakeover().GetMembers(), f.GetCommitRuns().GetMembers(), []*metapb.Member{f.GetJoin().GetMember()})
}

func hasTraits(d *metapb.Disk) bool {
	return d.GetReportedType() != "" || d.GetAssignedType() != "" || d.GetFileSystem() != ""
}

func disksIn(c *metapb.Command) []*metapb.Disk {
	return slices.Concat(c.GetPutNode().GetDisks(), c.GetPutDisks().GetDisks())
}

func isOut(m *metapb.Member) bool { return m.GetState() == metapb.Member_OUT }

// checkLevel refuses a command that claims a lower level than it needs.
func checkLevel(c *metapb.Command) error {
	if f := needs(c); c.GetLevel() < f.level {
		return fmt.Errorf("%w: this needs feature level %d (%s), but the cluster is at %d: upgrade the servers that `gabion node list -o json` shows at a lower feature level",
			block.ErrUnavailable, f.level, f.description, c.GetLevel())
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
