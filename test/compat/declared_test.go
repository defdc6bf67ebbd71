package compat

// These tests compare what two builds declare. They start no server.

import (
	"go/constant"
	"go/types"
	"os"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/compat/internal/surface"
)

func TestFlags(t *testing.T) {
	compare(t, surface.Flags(newest.probe.get(t).Root), surface.Flags(current.probe.get(t).Root),
		"command gabion server --bootstrap", "command gabion volume ls -o=json")
}

func (b *build) descriptors(t *testing.T) *descriptorpb.FileDescriptorSet {
	var set descriptorpb.FileDescriptorSet
	testkit.Check(t, proto.Unmarshal(b.probe.get(t).Descriptors, &set))
	return &set
}

// protobuf describes the RPCs, and the messages that are stored or sent outside them.
func (b *build) protobuf(t *testing.T) surface.Surface {
	return surface.Proto(b.descriptors(t), "gabion.v1.Command", "gabion.v1.SnapshotRecord", "gabion.v1.BackupFinding")
}

func TestProto(t *testing.T) {
	compare(t, newest.protobuf(t), current.protobuf(t), "proto gabion.v1.Metadata/Watch request.1", "proto gabion.v1.Command.1")
	report(t, surface.Renumbered(newest.descriptors(t), current.descriptors(t)))
}

// The type of an event is a string constant. The release declares each under its own name.
func TestEventTypes(t *testing.T) {
	describe := func(b *build, all bool) surface.Surface {
		s := surface.Surface{}
		for _, p := range b.product(t) {
			for _, object := range p.TypesInfo.Defs {
				c, ok := object.(*types.Const)
				if !ok || c.Val().Kind() != constant.String {
					continue
				}
				if value := constant.StringVal(c.Val()); all || eventType.MatchString(value) && strings.EqualFold(value, c.Name()) {
					s["event "+value] = ""
				}
			}
		}
		return s
	}
	compare(t, describe(newest, false), describe(current, true), "event MemberLeft", "event SnapshotsDamaged")
}

var eventType = regexp.MustCompile(`^([A-Z][a-z]+){2,}$`)

func TestJSONTypes(t *testing.T) {
	describe := func(b *build) (shapes []surface.Shape) {
		for _, p := range b.product(t) {
			if p.Name != "web" { // the endpoints of `gabion ui` are private
				shapes = append(shapes, surface.Shapes(p.TypesInfo)...)
			}
		}
		if len(shapes) == 0 {
			t.Fatalf("%s has no JSON types", b.name)
		}
		return shapes
	}
	report(t, surface.ShapeBreaks(describe(newest), describe(current)))
}

func TestDeclaredMetrics(t *testing.T) {
	describe := func(b *build) surface.Surface {
		s := surface.Surface{}
		for _, p := range b.product(t) {
			s.AddDeclaredMetrics(p.TypesInfo)
		}
		return s
	}
	compare(t, describe(newest), describe(current), "metric gabion_device_health")
}

func TestChart(t *testing.T) {
	read := func(b *build, name string) string {
		text, err := os.ReadFile(b.tree.Path("deploy/helm/gabion/" + name))
		testkit.Check(t, err)
		return string(text)
	}
	defaults := func(b *build) surface.Surface {
		s, err := surface.ChartDefaults(read(b, "values.yaml"))
		testkit.Check(t, err)
		return s
	}
	compare(t, defaults(newest), defaults(current), "chart default server.directory")
	breaks, err := surface.SchemaBreaks(read(newest, "values.schema.json"), read(current, "values.schema.json"))
	testkit.Check(t, err)
	report(t, breaks)
}
