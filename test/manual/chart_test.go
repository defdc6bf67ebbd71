package manual

import (
	"encoding/json"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"

	"github.com/gabion-storage/gabion/internal/testkit"
)

var (
	setFlag   = regexp.MustCompile(`--set(?:-string|-json)? '?([\w.-]+)`)
	dottedKey = regexp.MustCompile(`^(\w+(?:\.[\w-]+)+)(?:$|[=:])`)
	fileName  = regexp.MustCompile(`\.(crt|key|env|go|ya?ml|json|md|txt|log)$`)
	yamlBlock = regexp.MustCompile("(?ms)^ *```yaml\n(.*?)^ *```$")
)

// schema is the part of a JSON schema that names the keys of an object.
type schema struct {
	Ref                  string `json:"$ref"`
	Properties           map[string]*schema
	AdditionalProperties *schema
	Definitions          map[string]*schema

	forbidden bool // the schema is the constant false
}

func (s *schema) UnmarshalJSON(text []byte) error {
	if s.forbidden = string(text) == "false"; s.forbidden || string(text) == "true" {
		return nil
	}
	type fields schema
	return json.Unmarshal(text, (*fields)(s))
}

// allows reports whether the schema accepts a key such as server.replicas.
func (s *schema) allows(key string) bool {
	at := s
	for name := range strings.SplitSeq(key, ".") {
		if definition, ok := strings.CutPrefix(at.Ref, "#/definitions/"); ok {
			at = s.Definitions[definition]
		}
		switch {
		case at.Properties[name] != nil:
			at = at.Properties[name]
		case at.AdditionalProperties == nil:
			return true
		default:
			at = at.AdditionalProperties
		}
	}
	return !at.forbidden
}

// keysOf returns the dotted keys of a YAML mapping and of the mappings in it.
func keysOf(mapping *yaml.Node) []string {
	if mapping.Kind != yaml.MappingNode {
		return nil
	}
	var keys []string
	for pair := range slices.Chunk(mapping.Content, 2) {
		keys = append(keys, pair[0].Value)
		for _, key := range keysOf(pair[1]) {
			keys = append(keys, pair[0].Value+"."+key)
		}
	}
	return keys
}

// chartValues returns the values that a page names: after --set, and in code spans and YAML blocks
// that start with one of the chart's top-level keys.
func chartValues(t *testing.T, page string, topLevel []string) []string {
	t.Helper()
	text := read(t, page)
	values := captures(setFlag, text)
	for _, span := range spans(text) {
		for _, key := range captures(dottedKey, span) {
			if first, _, _ := strings.Cut(key, "."); slices.Contains(topLevel, first) && !fileName.MatchString(key) {
				values = append(values, key)
			}
		}
	}
	for _, block := range captures(yamlBlock, text) {
		var document yaml.Node
		if err := yaml.Unmarshal([]byte(block), &document); err != nil || len(document.Content) == 0 {
			t.Errorf("%s has a YAML block that is empty or invalid: %v\n%s", page, err, block)
		} else if keys := keysOf(document.Content[0]); len(keys) > 0 && slices.Contains(topLevel, keys[0]) {
			values = append(values, keys...)
		}
	}
	return values
}

func TestChartValues(t *testing.T) {
	var chart schema
	testkit.Check(t, json.Unmarshal([]byte(read(t, "deploy/helm/gabion/values.schema.json")), &chart))
	for _, wrong := range []string{"replicas", "server.replica", "server.resources.limit", "storageClasses.fast.type"} {
		if chart.allows(wrong) {
			t.Errorf("the check accepts %s, which the chart refuses", wrong)
		}
	}
	topLevel := slices.Collect(maps.Keys(chart.Properties))
	for _, page := range files(t, manualPage) {
		for _, value := range chartValues(t, page, topLevel) {
			if !chart.allows(value) {
				t.Errorf("%s names the chart value %s, which does not exist", page, value)
			}
		}
	}
}
