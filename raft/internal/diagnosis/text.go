package diagnosis

import (
	"cmp"
	"fmt"
	"iter"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// maxConditions bounds the conditions in one answer, apart from one that counts the rest.
	maxConditions = 1000
	// idBytes is the length of a UUID. A heartbeat could report a longer id.
	idBytes      = 36
	maxTextBytes = 2048 // of a problem or a remedy

	// conditionsNamed bounds the conditions of one kind in a status: a rack failure can affect all
	// volumes, and all disks of the rack.
	conditionsNamed = 20
	itemsNamed      = 8 // of a list within a sentence
)

func condition(severity metapb.Condition_Severity, object, problem, remedy string) *metapb.Condition {
	return &metapb.Condition{Severity: severity, Object: object, Problem: problem, Remedy: remedy}
}

// volumeCondition returns a condition whose object is a volume.
func volumeCondition(severity metapb.Condition_Severity, vol *metapb.Volume, problem, remedy string) *metapb.Condition {
	c := condition(severity, "volume "+vol.GetName(), problem, remedy)
	c.VolumeId = vol.GetId()
	return c
}

// namedList keeps the first conditions of one kind and counts the rest.
type namedList struct {
	list []*metapb.Condition
	more int
}

// addVolume adds a volume's condition, and counts the volume for its cause.
func (l *namedList) addVolume(c *cause, vol *metapb.Volume, blocked bool, describe func() *metapb.Condition) {
	c.includes(vol, blocked, describe)
	l.add(describe)
}

// listVolumes lists the conditions that describe finds in live volumes, and counts those for a cause.
func (d *diagnoser) listVolumes(key causeKey, blocked bool, volumes iter.Seq[*metapb.Volume], describe func(*metapb.Volume) *metapb.Condition) *namedList {
	var list namedList
	for vol := range volumes {
		if c := describe(vol); c != nil && query.Live(d.View, vol) {
			list.addVolume(d.ofVolumes(key.kind, key.name), vol, blocked, func() *metapb.Condition { return c })
		}
	}
	return &list
}

// add calls describe only if the list has room. That may return nil for no condition.
func (l *namedList) add(describe func() *metapb.Condition) {
	if len(l.list) == conditionsNamed {
		l.more++
	} else if c := describe(); c != nil {
		l.list = append(l.list, c)
	}
}

// conditions returns the list, and ends it with the number of omitted objects, if there are any.
func (l *namedList) conditions(what, remedy string) []*metapb.Condition {
	if l.more == 0 {
		return l.list
	}
	return append(l.list, condition(l.list[0].GetSeverity(), "cluster", omits(l.more, what), remedy))
}

// volumeConditions is like conditions, but says what the omitted volumes are.
func (l *namedList) volumeConditions(severity metapb.Condition_Severity, are, remedy string) []*metapb.Condition {
	if l.more == 0 {
		return l.list
	}
	return append(l.list, condition(severity, "cluster", moreVolumes(l.more)+" "+are+".", remedy))
}

func omits(n int, what string) string {
	return fmt.Sprintf("This list omits %s.", text.Count(n, "more "+what))
}

func moreVolumes(n int) string {
	if n == 1 {
		return "1 more volume is"
	}
	return fmt.Sprintf("%d more volumes are", n)
}

// Bound shortens a list for an answer. Errors are kept before warnings.
func Bound(list []*metapb.Condition) []*metapb.Condition {
	if more := len(list) - maxConditions; more > 0 {
		slices.SortStableFunc(list, func(a, b *metapb.Condition) int { return cmp.Compare(b.GetSeverity(), a.GetSeverity()) })
		list = append(list[:maxConditions], condition(list[maxConditions].GetSeverity(), "cluster",
			omits(more, "condition"), "Resolve the listed ones, or see `gabion node list` and `gabion disk list`."))
	}
	for i, c := range list {
		list[i] = condition(c.GetSeverity(), Clip(c.GetObject()), Clip(c.GetProblem()), Clip(c.GetRemedy()))
		list[i].Damage, list[i].VolumeId = c.GetDamage(), text.Truncate(c.GetVolumeId(), idBytes)
	}
	return list
}

// Clip shortens a text for an answer.
func Clip(s string) string {
	if len(s) <= maxTextBytes {
		return s
	}
	return strings.ToValidUTF8(s[:maxTextBytes], "") + "..."
}

// The sentences of this package name a disk by its node and path. Nodes, the planner and the state
// machine write its full id instead, so their texts are translated where they enter an answer.

// diskName returns the name of a registered disk, and otherwise its id.
func (in *Input) diskName(id string) string { return diskName(in.View, id) }

func diskName(v *metadata.View, id string) string {
	if d := query.Disk(v, id); d != nil {
		return metadata.DiskName(d)
	}
	return id
}

const quotedText = `("(?:[^"\\]|\\.)*")`

// diskReference matches `disk ID`, or a further id in a list, with an optional ` at "PATH"` and
// ` of node "NODE"`. It does not match the argument of a command such as `gabion disk drain ID`.
var diskReference = regexp.MustCompile(`([Dd]isks? |, )([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})` +
	`(?: at ` + quotedText + `)?(?: of node ` + quotedText + `)?`)

// NameDisks replaces each reference to a registered disk with the disk's name. A path or node in
// the text wins over the current one, because an event describes the past.
func NameDisks(v *metadata.View, s string) string {
	if strings.Count(s, "-") < 4 { // it has no id
		return s
	}
	return diskReference.ReplaceAllStringFunc(s, func(reference string) string {
		parts := diskReference.FindStringSubmatch(reference)
		prefix, d := parts[1], query.Disk(v, parts[2])
		if d == nil {
			return reference
		}
		path, _ := strconv.Unquote(parts[3]) // empty if absent
		node, _ := strconv.Unquote(parts[4])
		then := &metapb.Disk{Id: d.GetId(), Path: cmp.Or(path, d.GetPath()), Node: cmp.Or(node, d.LastNode())}
		if then.Path == d.GetPath() && then.Node == d.LastNode() {
			then = d
		}
		return prefix + metadata.DiskName(then)
	})
}

// NameDisksInEvent returns a translated copy of an event, whose message names the event's disk even
// if the reporting node did not.
func NameDisksInEvent(v *metadata.View, e *metapb.Event) *metapb.Event {
	e = proto.CloneOf(e)
	if query.Disk(v, e.GetDiskId()) != nil && !strings.Contains(e.GetMessage(), e.GetDiskId()) {
		e.Message = "disk " + e.GetDiskId() + ": " + e.GetMessage()
	}
	e.Message = NameDisks(v, e.GetMessage())
	return e
}

// named translates a condition, and copies it if that changes it. Its object keeps the id.
func (in *Input) named(c *metapb.Condition) *metapb.Condition {
	problem, remedy := NameDisks(in.View, c.GetProblem()), NameDisks(in.View, c.GetRemedy())
	if problem != c.GetProblem() || remedy != c.GetRemedy() {
		c = proto.CloneOf(c)
		c.Problem, c.Remedy = problem, remedy
	}
	return c
}

// quote translates another component's message, for the end of a sentence.
func (in *Input) quote(message string) string {
	return NameDisks(in.View, strings.TrimSuffix(message, "."))
}

var bareCommand = regexp.MustCompile("(gabion volume (?:declare-lost|map))`")

// completeCommands adds the volume to the commands that its primary suggests. Primaries leave it out,
// so that equal remedies identify one cause.
func completeCommands(c *metapb.Condition) *metapb.Condition {
	if c.GetVolumeId() == "" || !bareCommand.MatchString(c.GetProblem()+c.GetRemedy()) {
		return c
	}
	c, complete := proto.CloneOf(c), "$1 "+c.GetVolumeId()+"`"
	c.Problem, c.Remedy = bareCommand.ReplaceAllString(c.Problem, complete), bareCommand.ReplaceAllString(c.Remedy, complete)
	return c
}
