package compat

// These tests compare what two builds declare. They start no server.

import (
	"go/types"
	"os"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/compat/internal/goapi"
	"github.com/gabion-storage/gabion/test/compat/internal/surface"
)

func TestFlags(t *testing.T) {
	eachRelease(t, func(t *testing.T, released *build) {
		compare(t, surface.Flags(released.probe.get(t).Root), surface.Flags(current.probe.get(t).Root),
			"command gabion server --bootstrap", "command gabion volume ls -o=json")
	})
}

func (b *build) protobuf(t *testing.T) surface.Surface {
	var set descriptorpb.FileDescriptorSet
	testkit.Check(t, proto.Unmarshal(b.probe.get(t).Descriptors, &set))
	return surface.Proto(&set)
}

func TestProto(t *testing.T) {
	eachRelease(t, func(t *testing.T, released *build) {
		compare(t, released.protobuf(t), current.protobuf(t), "proto gabion.v1.Metadata/Watch", "proto gabion.v1.Command.put_consumer")
	})
}

func (b *build) goAPI(t *testing.T) goapi.Module {
	loaded := b.packages.get(t)
	if len(loaded) == 0 {
		t.Fatalf("%s has no packages", b.name)
	}
	file := func(o types.Object) string { return loaded[0].Fset.Position(o.Pos()).Filename }
	m := goapi.Module{
		Path:      module,
		MayGrow:   func(o types.Object) bool { return strings.HasSuffix(file(o), "_grpc.pb.go") },
		Generated: func(o types.Object) bool { return strings.HasSuffix(file(o), ".pb.go") },
	}
	for _, p := range loaded {
		m.Packages = append(m.Packages, p.Types)
	}
	return m
}

func TestGoAPI(t *testing.T) {
	eachRelease(t, func(t *testing.T, released *build) {
		breaks, err := goapi.Breaks(released.goAPI(t), current.goAPI(t))
		testkit.Check(t, err)
		report(t, breaks)
	})
}

// An exported name is a promise from the next release on, so none may appear by accident.
func TestNewExports(t *testing.T) {
	text, err := os.ReadFile("exports.txt")
	testkit.Check(t, err)
	reasons, err := goapi.ParseReasons(string(text))
	testkit.Check(t, err)
	for _, name := range goapi.Added(releases[len(releases)-1].goAPI(t), current.goAPI(t)) {
		if reason, ok := reasons[name]; ok {
			t.Logf("%s: %s", name, reason)
		} else {
			t.Errorf("%s is newly exported: unexport it, or give the reason in exports.txt", name)
		}
		delete(reasons, name)
	}
	for name := range reasons {
		t.Errorf("exports.txt lists %s, which is not a new exported name", name)
	}
}

func TestJSONTypes(t *testing.T) {
	eachRelease(t, func(t *testing.T, released *build) {
		describe := func(b *build) (shapes []surface.Shape) {
			for _, p := range b.under(t, "cmd", "internal", "internal/daemon") {
				shapes = append(shapes, surface.Shapes(p.TypesInfo)...)
			}
			if len(shapes) == 0 {
				t.Fatalf("%s has no JSON types", b.name)
			}
			return shapes
		}
		report(t, surface.ShapeBreaks(describe(released), describe(current)))
	})
}

func TestDeclaredMetrics(t *testing.T) {
	eachRelease(t, func(t *testing.T, released *build) {
		describe := func(b *build) surface.Surface {
			s := surface.Surface{}
			for _, p := range b.packages.get(t) {
				s.AddDeclaredMetrics(p.TypesInfo)
			}
			return s
		}
		compare(t, describe(released), describe(current), "metric gabion_device_health")
	})
}

func TestChart(t *testing.T) {
	eachRelease(t, func(t *testing.T, released *build) {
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
		compare(t, defaults(released), defaults(current), "chart default server.directory")
		breaks, err := surface.SchemaBreaks(read(released, "values.schema.json"), read(current, "values.schema.json"))
		testkit.Check(t, err)
		report(t, breaks)
	})
}
