package compat

import (
	"errors"
	"fmt"
	"go/constant"
	"go/types"
	"maps"
	"regexp"
	"slices"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/compat/internal/surface"
)

// A released server halts at a command, field or enum value that it does not know. So an addition
// to the Raft log or snapshot needs a feature level above the newest release's.
func TestReleasedLevelIsClosed(t *testing.T) {
	level := newest.featureLevel(t)
	if metadata.Level > level+1 {
		t.Errorf("the feature level is %d, but a release may add only one level to %d", metadata.Level, level)
	}
	report(t, ungated(t, newest.protobuf(t), level))
}

// A released command, field and enum value each stand in for an addition to their own level.
func TestUngatedAdditionsAreFound(t *testing.T) {
	known := current.protobuf(t)
	elements := slices.Sorted(maps.Keys(known))
	for _, pattern := range []string{`Command\.10$`, `Command\.\d+\.\d+$`, `Command[.\d]+=1$`} {
		element := elements[slices.IndexFunc(elements, regexp.MustCompile(`v1\.`+pattern).MatchString)]
		without := maps.Clone(known)
		delete(without, element)
		if len(ungated(t, without, metadata.Level)) == 0 {
			t.Errorf("%s passes as an addition to its own level", element)
		}
	}
}

func (b *build) featureLevel(t *testing.T) uint32 {
	for _, p := range b.under(t, "raft/metadata") {
		if c, ok := p.Types.Scope().Lookup("Level").(*types.Const); ok {
			level, _ := constant.Uint64Val(c.Val())
			return uint32(level)
		}
	}
	t.Fatalf("%s lacks the constant metadata.Level", b.name)
	return 0
}

// ungated lists the additions to the known protobuf elements that could reach a server of a level.
func ungated(t *testing.T, known surface.Surface, level uint32) (breaks []string) {
	state := metadata.New()
	cluster := &metapb.InitCluster{ClusterId: block.NewUUID().String(), ExtentSize: extentSize, DefaultReplicas: 1}
	testkit.Check(t, state.Apply(1, &metapb.Command{Level: level, Kind: &metapb.Command_InitCluster{InitCluster: cluster}}).Err)
	for _, a := range additions(known, new(metapb.Command).ProtoReflect().Descriptor(), nil) {
		c := &metapb.Command{Level: level, Kind: &metapb.Command_RecordEvent{RecordEvent: &metapb.RecordEvent{}}}
		a.set(c.ProtoReflect())
		if !errors.Is(state.View().Try(c).Err, block.ErrUnavailable) {
			breaks = append(breaks, fmt.Sprintf("replicated %v: released level %d does not refuse it; "+
				"list it under a new level in raft/metadata/level.go", a, level))
		}
	}
	if metadata.Level == level {
		for _, a := range additions(known, new(metapb.SnapshotRecord).ProtoReflect().Descriptor(), nil) {
			breaks = append(breaks, fmt.Sprintf("replicated %v: level %d is released; store it only from a new level", a, level))
		}
	}
	return breaks
}

// addition is a new field or enum value, at one place in a message.
type addition struct {
	name protoreflect.FullName
	path []protoreflect.FieldDescriptor // from the outermost message
	enum protoreflect.EnumNumber        // the value of the last field, if that is an enum
}

func (a addition) String() string {
	place := string(a.path[0].ContainingMessage().Name())
	for _, f := range a.path {
		place += "." + string(f.Name())
	}
	return fmt.Sprintf("%s in %s", a.name, place)
}

// additions searches a message that the enclosing fields lead to, and the messages in it.
func additions(known surface.Surface, m protoreflect.MessageDescriptor, enclosing []protoreflect.FieldDescriptor) (found []addition) {
	for i := range m.Fields().Len() {
		f := m.Fields().Get(i)
		path := append(slices.Clone(enclosing), f)
		element := "proto " + string(path[0].ContainingMessage().FullName())
		for _, step := range path {
			element += fmt.Sprint(".", step.Number())
		}
		switch {
		case known[element] == "":
			found = append(found, addition{f.FullName(), path, 1})
		case f.Enum() != nil:
			for j := range f.Enum().Values().Len() {
				value := f.Enum().Values().Get(j)
				if _, ok := known[fmt.Sprint(element, "=", value.Number())]; !ok {
					found = append(found, addition{value.FullName(), path, value.Number()})
				}
			}
		case f.Message() != nil && !slices.Contains(enclosing, f):
			found = append(found, additions(known, f.Message(), path)...)
		}
	}
	return found
}

// set makes a message use the addition.
func (a addition) set(m protoreflect.Message) {
	for _, f := range a.path {
		switch {
		case f.Message() != nil && f.IsList():
			m = m.Mutable(f).List().AppendMutable().Message()
		case f.Message() != nil:
			m = m.Mutable(f).Message()
		case f.IsList():
			list := m.Mutable(f).List()
			list.Append(list.NewElement())
		default:
			m.Set(f, a.nonZero(f))
		}
	}
}

func (a addition) nonZero(f protoreflect.FieldDescriptor) protoreflect.Value {
	return map[protoreflect.Kind]protoreflect.Value{
		protoreflect.EnumKind:   protoreflect.ValueOfEnum(a.enum),
		protoreflect.BoolKind:   protoreflect.ValueOfBool(true),
		protoreflect.StringKind: protoreflect.ValueOfString("x"),
		protoreflect.BytesKind:  protoreflect.ValueOfBytes([]byte("x")),
		protoreflect.Int32Kind:  protoreflect.ValueOfInt32(1),
		protoreflect.Int64Kind:  protoreflect.ValueOfInt64(1),
		protoreflect.Uint32Kind: protoreflect.ValueOfUint32(1),
		protoreflect.Uint64Kind: protoreflect.ValueOfUint64(1),
		protoreflect.DoubleKind: protoreflect.ValueOfFloat64(1),
	}[f.Kind()]
}
