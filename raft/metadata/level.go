package metadata

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Level is the highest feature level this binary can apply. A proposer uses
// View.Level: a level above 1 starts only when all nodes have announced it.
const Level = LevelFileSizes

// The levels, each with what it added.
const (
	levelFirst = 1
	// SetFormat, PutConsumer, racks and file systems of volumes; several nodes may hold a volume
	// that all of them only read; a consumer takes a limited number of volumes.
	levelConsumers = 2
	// LevelTerms: attachments know on which terms they were given: see Attachment.foreign and alone.
	// Names of volumes may have tabs and line ends.
	LevelTerms = 3
	// LevelServers: several servers to a cell. Nodes can be removed, and have a data directory that is theirs.
	LevelServers = 4
	// LevelCopies: primaries reach the disks of other nodes. Members leave and join one by one, and runs are born
	// while some of their disks are away.
	LevelCopies = 5
	// LevelLosses: an operator can say which copies count when no complete one is left. Grants say why another node serves,
	// and attachments whether they are devices. A volume that is being detached can be deleted.
	LevelLosses = 6
	// LevelMoves: disks leave, and runs move to others. A node is removed though disks of it are members, if no run is on them.
	LevelMoves = 7
	// LevelCuts: volumes are made of others, snapshots among them.
	LevelCuts = 8
	// LevelFileSizes: disks record the largest file that their file system can hold. A failed disk
	// prevents a snapshot only if it holds the last in-sync replica of an extent group.
	LevelFileSizes = 9
)

// ErrNewer says that a command or a snapshot comes from a newer feature level.
// It wraps block.ErrFormat. Nothing was applied, nothing may be skipped: whoever
// hosts the state machine halts and says so.
var ErrNewer = fmt.Errorf("%w: from a newer release", block.ErrFormat)

// Validate returns ErrNewer for a command that Apply could not apply wholly: of
// a higher level, of no known kind, or with a field or enum value that this
// binary does not know. A proposer calls it first, so that nothing that would
// halt every voter reaches the log.
func Validate(c *metapb.Command) error {
	if c.GetLevel() > Level {
		return fmt.Errorf("%w: the command needs feature level %d, this binary has %d: upgrade this server",
			ErrNewer, c.GetLevel(), Level)
	}
	if name := unknownIn(c.ProtoReflect()); name != "" {
		return fmt.Errorf("%w: the command has something unknown in %s: upgrade this server", ErrNewer, name)
	}
	if c.GetKind() == nil {
		return fmt.Errorf("%w: the command is of an unknown kind: upgrade this server", ErrNewer)
	}
	if f := c.GetFenced(); f != nil && f.GetKind() == nil {
		return fmt.Errorf("%w: the fenced command is of an unknown kind: upgrade this server", ErrNewer)
	}
	return nil
}

// needs is the lowest level at which a command can be applied wholly. At a lower
// one an older voter would halt at it.
func needs(c *metapb.Command) uint32 {
	if slices.ContainsFunc(disksIn(c), func(d *metapb.Disk) bool { return d.GetMaxFileSize() != 0 }) {
		return LevelFileSizes
	}
	if v, f := c.GetCreateVolume(), c.GetFenced(); v.GetSource() != "" || v.GetSnapshot() || f.GetTakeCut() != nil || f.GetFinishCut() != nil || c.GetDeleteVolume().GetVersion() != 0 {
		return LevelCuts
	}
	if c.GetMarkDisks() != nil || c.GetFenced().GetMoveRun() != nil || tellsOfMoves(c) {
		return LevelMoves
	}
	if c.GetAttachVolume().GetAttachment().GetDevice() || c.GetDeclareLost() != nil || c.GetGrantPrimary().GetWhy() != "" || c.GetGrantPrimary().GetResigned() > 0 {
		return LevelLosses
	}
	if f := c.GetFenced(); f.GetLeave() != nil || f.GetJoin() != nil || slices.ContainsFunc(f.GetCommitRuns().GetMembers(), isOut) {
		return LevelCopies
	}
	if n := c.GetPutNode().GetNode(); c.GetRemoveNode() != nil || n.GetDirectory() != "" || n.GetRole() != metapb.Node_ROLE_UNSPECIFIED {
		return LevelServers
	}
	if a := c.GetAttachVolume().GetAttachment(); a.GetForeign() || a.GetAlone() || strings.ContainsAny(c.GetCreateVolume().GetName(), space) {
		return LevelTerms
	}
	if c.GetSetFormat() != nil || c.GetPutConsumer() != nil || c.GetCreateVolume().GetRack() != "" || c.GetCreateVolume().GetPolicy().GetFsType() != "" {
		return levelConsumers
	}
	return 0
}

// tellsOfMoves reports whether a command says what is not its proposer's to say. It is ignored, but an older voter would halt at it.
func tellsOfMoves(c *metapb.Command) bool {
	f := c.GetFenced()
	members := slices.Concat(f.GetTakeover().GetMembers(), f.GetCommitRuns().GetMembers(), []*metapb.Member{f.GetJoin().GetMember()})
	return slices.ContainsFunc(members, func(m *metapb.Member) bool { return m.GetMovedGeneration() > 0 || m.GetLeaving() || m.GetLeftover() }) ||
		slices.ContainsFunc(disksIn(c), func(d *metapb.Disk) bool { return d.GetDrained() || d.GetLost() || d.GetRuns() != 0 })
}

func disksIn(c *metapb.Command) []*metapb.Disk {
	return slices.Concat(c.GetPutNode().GetDisks(), c.GetPutDisks().GetDisks())
}

func isOut(m *metapb.Member) bool { return m.GetState() == metapb.Member_OUT }

// checkLevel refuses a command that claims a lower level than it needs.
func checkLevel(c *metapb.Command) error {
	if n := needs(c); c.GetLevel() < n {
		return fmt.Errorf("%w: this needs feature level %d, and the cluster is at %d: upgrade the servers that `gabion node list -o json` shows at a lower feature level",
			block.ErrUnavailable, n, c.GetLevel())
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
