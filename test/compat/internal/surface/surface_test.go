package surface

import (
	"encoding/json"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// edit replaces text in a released description. want is part of the break that this must cause.
type edit struct{ old, new, want string }

const compatible = ""

func checkEdits(t *testing.T, released string, breaks func(released, current string) []string, edits []edit) {
	t.Helper()
	for _, e := range append(edits, edit{}) {
		if !strings.Contains(released, e.old) {
			t.Fatalf("there is no %q to replace", e.old)
		}
		got := strings.Join(breaks(released, strings.ReplaceAll(released, e.old, e.new)), "\n")
		if (got == "") != (e.want == compatible) || !strings.Contains(got, e.want) {
			t.Errorf("%q to %q: got %q, want %q", e.old, e.new, got, e.want)
		}
	}
}

func by(describe func(string) Surface) func(released, current string) []string {
	return func(released, current string) []string { return Breaks(describe(released), describe(current)) }
}

// typeCheck takes Go declarations, with ' for `.
func typeCheck(t *testing.T, source string) *types.Info {
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, "", "package p\n"+strings.ReplaceAll(source, "'", "`"), 0)
	testkit.Check(t, err)
	info := &types.Info{Types: map[ast.Expr]types.TypeAndValue{}, Defs: map[*ast.Ident]types.Object{}}
	_, err = new(types.Config).Check("p", files, []*ast.File{file}, info)
	testkit.Check(t, err)
	return info
}

func TestFlags(t *testing.T) {
	checkEdits(t, `{"Names": ["g"], "Commands": [{"Names": ["list", "ls"], "Flags": [
		{"Name": "output", "Shorthand": "o", "Type": "table|json", "Default": "table"},
		{"Name": "all", "Type": "bool", "Default": "false", "Implied": "true"}]}]}`,
		by(func(text string) Surface {
			var root Command
			testkit.Check(t, json.Unmarshal([]byte(text), &root))
			return Flags(root)
		}), []edit{
			{`"Flags": [`, `"Flags": [{"Name": "new"},`, compatible},
			{`["list"`, `["show", "list"`, compatible},
			{`|json`, `|yaml|json`, compatible},
			{`|json`, `|yaml`, "g list --output=json: removed"},
			{`"all"`, `"every"`, "g list --all: removed"},
			{`"o"`, `""`, "g list -o: removed"},
			{`, "ls"`, ``, "g ls: removed"},
			{`"bool"`, `"string"`, "--all: changed"},
			{`"false"`, `"true"`, "--all: changed"},
			{`"true"`, `""`, "--all: changed"},
		})
}

func TestProto(t *testing.T) {
	parse := func(text string) *descriptorpb.FileDescriptorSet {
		var set descriptorpb.FileDescriptorSet
		testkit.Check(t, prototext.Unmarshal([]byte(text), &set))
		return &set
	}
	checkEdits(t, `file {name: "a.proto" package: "p"
		message_type {name: "M" oneof_decl {name: "kind"} field {name: "size" number: 1 type: TYPE_INT64}
			field {name: "self" number: 3 type: TYPE_MESSAGE type_name: ".p.M"}
			field {name: "a" number: 4 type: TYPE_BOOL} field {name: "b" number: 5 type: TYPE_BOOL}
			field {type_name: ".p.M.E" name: "state" number: 6 type: TYPE_ENUM} enum_type {name: "E" value {name: "IN" number: 7}}}
		service {name: "S" method {name: "Get" input_type: ".p.M" output_type: ".p.M"}}}`,
		func(released, current string) []string {
			was, is := parse(released), parse(current)
			return append(Breaks(Proto(was, "p.M"), Proto(is, "p.M")), Renumbered(was, is)...)
		}, []edit{
			{`a.proto`, `b.proto`, compatible},
			{`field {`, `field {name: "new" number: 2} field {`, compatible},
			{`"size"`, `"bytes"`, compatible},
			{`"IN"`, `"IN_SYNC"`, compatible},
			{`E" name: "state" number: 6 type: TYPE_ENUM} enum_type {name: "E"`, `F" name: "state" number: 6 type: TYPE_ENUM} enum_type {name: "F"`, compatible},
			{`number: 1`, `number: 2`, "p.M.1: removed"},
			{`INT64`, `SINT64`, "p.S/Get response.3.1: changed"},
			{`INT64`, `INT64 label: LABEL_REPEATED`, "p.M.1: changed"},
			{`INT64`, `INT64 oneof_index: 0`, "p.M.1: changed"},
			{`4 type: TYPE_BOOL} field {name: "b" number: 5`, `5 type: TYPE_BOOL} field {name: "b" number: 4`, "p.M.a: changed"},
			{`number: 7`, `number: 8`, "p.M.6=7: removed"},
			{`"Get"`, `"Read"`, "p.S/Get: removed"},
			{`"Get"`, `"Get" server_streaming: true`, "p.S/Get: changed"},
		})
}

func TestScrape(t *testing.T) {
	checkEdits(t, `# HELP gabion_bytes Words.
# TYPE gabion_bytes counter
gabion_bytes{op="read",volume_id="abc"} 17
# TYPE gabion_seconds histogram
gabion_seconds_bucket{le="0.5"} 1
go_threads 1
`, by(func(text string) Surface {
		s := Surface{}
		testkit.Check(t, s.AddScrape(text))
		return s
	}), []edit{
		{`Words`, `Other words`, compatible},
		{`"abc"} 17`, `"def"} 18`, compatible},
		{`go_threads`, `gabion_new`, compatible},
		{`gabion_bytes`, `gabion_octets`, "gabion_bytes: removed"},
		{`counter`, `gauge`, "gabion_bytes: changed"},
		{`volume_id`, `volume`, "gabion_bytes: changed"},
		{`op=`, `disk="a",op=`, "gabion_bytes: changed"},
		{`"read"`, `"get"`, `{op="read"}: removed`},
		{`0.5`, `0.6`, `{le="0.5"}: removed`},
	})
}

func TestDeclaredMetrics(t *testing.T) {
	checkEdits(t, `func metric(name, help string, labels ...string) {}
		func NewDesc(name, help string, labels []string) {}
		func init() { metric("health", "Words.", "id", "device") }`,
		by(func(text string) Surface {
			s := Surface{}
			s.AddDeclaredMetrics(typeCheck(t, text))
			return s
		}), []edit{
			{`metric("health", "Words.", "id", "device")`, `NewDesc("gabion_"+"health", "", []string{"device", "id"})`, compatible},
			{`"health"`, `"state"`, "gabion_health: removed"},
			{`, "device"`, ``, "gabion_health: changed"},
		})
}

func TestJSON(t *testing.T) {
	checkEdits(t, `{"id": "a", "used": 1, "members": [{"state": "in"}, {"state": "out"}], "list": []} {"size": 4096}`,
		by(func(text string) Surface {
			s := Surface{}
			testkit.Check(t, s.AddJSON("show", text, Volatile{Value: []string{"id"}, Presence: []string{"used"}}))
			return s
		}), []edit{
			{`"a"`, `"b"`, compatible},
			{`"used"`, `"new"`, compatible},
			{`"in"}, {"state": "out"`, `"out"}, {"state": "in"`, compatible},
			{`"a"`, `1`, "$.id: changed"},
			{`"state"`, `"status"`, "$.members[].state: removed"},
			{`"in"`, `"synced"`, "$.members[].state=in: removed"},
			{`[]`, `null`, "$.list: changed"},
			{`4096`, `4`, "$.size=4096: removed"},
		})
}

func TestShapes(t *testing.T) {
	checkEdits(t, `type view struct { Size int32 'json:"size"'; Rare bool 'json:"rare,omitempty"' }
		type details struct { view; Parts []*details 'json:"parts"' }
		type other struct { Flag bool 'json:"rare"' }`,
		func(released, current string) []string {
			return ShapeBreaks(Shapes(typeCheck(t, released)), Shapes(typeCheck(t, current)))
		}, []edit{
			{`view`, `Volume`, compatible},
			{`Size int32`, `New bool; Bytes int64`, compatible},
			{`,omitempty`, ``, compatible},
			{`"rare,`, `"seldom,`, "view.rare: removed"},
			{`int32`, `string`, "view.size: changed"},
			{`"size"`, `"size,string"`, "view.size: changed"},
			{`"size"`, `"size,omitzero"`, "view.size (when empty): removed"},
			{`view;`, `View view;`, "JSON details."},
			{`[]*`, `*`, "details.parts[].size: removed"},
		})
}

func TestChartDefaults(t *testing.T) {
	checkEdits(t, `server: {replicas: 3, selector: {}} # words`, by(func(text string) Surface {
		s, err := ChartDefaults(text)
		testkit.Check(t, err)
		return s
	}), []edit{
		{`} # words`, `, new: 1}`, compatible},
		{`3`, `"3"`, "server.replicas: changed"},
		{`replicas`, `count`, "server.replicas: removed"},
		{`{}`, `{a: b}`, "server.selector"},
	})
}

func TestChartSchema(t *testing.T) {
	checkEdits(t, `{"additionalProperties": false, "required": ["mode"], "properties": {
		"mode": {"enum": ["a", "b"], "description": "Words"},
		"port": {"type": "integer", "minimum": 2, "maximum": 8},
		"open": {"type": "object"},
		"classes": {"additionalProperties": {"items": {"$ref": "#/definitions/arg"}}}},
		"definitions": {"arg": {"pattern": "^-"}}}`,
		func(released, current string) []string {
			breaks, err := SchemaBreaks(released, current)
			testkit.Check(t, err)
			return breaks
		}, []edit{
			{`Words`, `Other words`, compatible},
			{`"port":`, `"new": {"type": "string"}, "port":`, compatible},
			{`"b"`, `"b", "c"`, compatible},
			{`"integer"`, `["integer", "string"]`, compatible},
			{`2, "maximum": 8`, `1, "maximum": 9`, compatible},
			{`["mode"]`, `[]`, compatible},
			{`arg`, `argument`, compatible},
			{`"port"`, `"httpPort"`, "$.port: removed"},
			{`, "b"`, ``, "$.mode: enum"},
			{`"integer"`, `"string"`, "$.port: type"},
			{`2`, `3`, "$.port: minimum"},
			{`8`, `7`, "$.port: maximum"},
			{`["mode"]`, `["mode", "port"]`, "$: required"},
			{`"object"`, `"object", "additionalProperties": false`, "$.open: additionalProperties"},
			{`"object"`, `"object", "properties": {"a": {"type": "string"}}`, "$.open.a: type"},
			{`^-`, `^--`, "$.classes[][]: pattern"},
		})
}
