package goapi

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"strings"
	"testing"
)

const declarations = `
type State int
const In State = 1
const Name = "csi.example.org"
type base struct{ Promoted int8 }
type Core struct { base; Size int64; State State }
func (Core) Step(e Event, more ...Event) State { return 0 }
func (*Core) Reset() {}
func New() *Core { return nil }
type Member interface{ Sync() error }
type GRPCClient interface{ Call() }
type Event interface{ event() }
type Tick struct{}
func (Tick) event() {}
type List[T any] struct{ First T }
func (List[E]) Push(E) {}
`

const facade = `import "example.org/m/internal/core"
type (
	State = core.State; Core = core.Core; Member = core.Member; GRPCClient = core.GRPCClient
	Event = core.Event; Tick = core.Tick; List[T any] = core.List[T]
)
const In, Name = core.In, core.Name
func New() *Core { return core.New() }
`

const dependent = `import "example.org/m/primary"
var Default primary.Core
func Run[T any](T, map[primary.State]*primary.Core) {}
`

// module type-checks pairs of a directory and its source.
func module(t *testing.T, sources ...string) Module {
	t.Helper()
	m := Module{Path: "example.org/m", MayGrow: func(o types.Object) bool { return o.Name() == "GRPCClient" }}
	m.Generated = func(o types.Object) bool { return strings.HasPrefix(o.Name(), "Proto") }
	for ; len(sources) > 0; sources = sources[2:] {
		files, dir := token.NewFileSet(), sources[0]
		file, err := parser.ParseFile(files, dir, "package "+strings.TrimPrefix(dir, "internal/")+"\n"+sources[1], 0)
		if err != nil {
			t.Fatal(err)
		}
		p, err := (&types.Config{Importer: m.importer()}).Check(m.Path+"/"+dir, files, []*ast.File{file}, nil)
		if err != nil {
			t.Fatal(err)
		}
		m.Packages = append(m.Packages, p)
	}
	return m
}

func expect(t *testing.T, name string, released, current Module, want string) {
	t.Helper()
	breaks, err := Breaks(released, current)
	if got := strings.Join(breaks, "\n"); err != nil || (got == "") != (want == "") || !strings.Contains(got, want) {
		t.Errorf("%s: got %q, %v; want %q", name, got, err, want)
	}
}

// A change has the same verdict whether the types stay, move behind aliases, or had moved before.
func TestBreaks(t *testing.T) {
	plain := func(source string) Module { return module(t, "primary", source, "user", dependent) }
	aliased := func(source string) Module {
		return module(t, "internal/core", source, "primary", facade, "user", dependent)
	}
	for _, c := range []struct{ old, new, want string }{
		{"", "", ""},
		{"Size int64", "Size int64; Added bool", ""},
		{"(*Core) Reset", "(Core) Reset", ""},
		{"Call()", "Call(); Added()", ""},
		{"Call()", "Renamed()", "primary.GRPCClient.Call:"},
		{"Sync() error", "Sync() error; Added()", "primary.Member"},
		{"Size int64", "Bytes int64", "primary.Core.Size:"},
		{"Size int64", "Size int32", "primary.Core.Size:"},
		{"Size int64", "Size int64; private []byte", "primary.Core:"},
		{"Promoted int8", "Promoted int16", "primary.Core.Promoted:"},
		{"Reset()", "reset()", "primary.Core.Reset:"},
		{"...Event", "[]Event", "primary.Core.Step:"},
		{"(Core) Step", "(*Core) Step", "primary.Core.Step:"},
		{"State = 1", "State = 2", "primary.In:"},
		{"csi.example.org", "csi.example.com", "primary.Name:"},
		{"type State int", "type State uint8", "primary.State:"},
		{"(Tick) event", "(Tick) other", "primary.Event:"},
		{"Push(E)", "Push(*E)", "primary.List.Push:"},
	} {
		changed := strings.Replace(declarations, c.old, c.new, 1)
		expect(t, c.new+", in place", plain(declarations), plain(changed), c.want)
		expect(t, c.new+", moved", plain(declarations), aliased(changed), c.want)
		expect(t, c.new+", moved before", aliased(declarations), aliased(changed), c.want)
	}
}

func TestMovedAndRenamed(t *testing.T) {
	expect(t, "Core becomes core.Machine", module(t, "primary", declarations), module(t,
		"internal/core", strings.ReplaceAll(declarations, "Core", "Machine"),
		"primary", strings.ReplaceAll(facade, "core.Core", "core.Machine")), "")
}

func TestRemovedPackage(t *testing.T) {
	expect(t, "public", module(t, "primary", declarations), module(t), "Go primary: removed")
	expect(t, "private", module(t, "internal/core", declarations, "main", "func main() {}"), module(t), "")
}
