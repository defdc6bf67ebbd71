package surface

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

// ChartDefaults describes the defaults in a chart's values.yaml.
func ChartDefaults(text string) (Surface, error) {
	var values map[string]any
	if err := yaml.Unmarshal([]byte(text), &values); err != nil {
		return nil, err
	}
	s := Surface{}
	return s, s.addDefaults("chart default ", values)
}

func (s Surface) addDefaults(prefix string, values map[string]any) (err error) {
	for key, value := range values {
		if nested, ok := value.(map[string]any); ok && len(nested) > 0 {
			err = errors.Join(err, s.addDefaults(prefix+key+".", nested))
			continue
		}
		encoded, problem := json.Marshal(value)
		s[prefix+key], err = string(encoded), errors.Join(err, problem)
	}
	return err
}

// schema is a JSON Schema object, by keyword.
type schema = map[string]any

// SchemaBreaks lists where the current values.schema.json may refuse values that the released one
// accepts. A new required value is a break even if it has a default, because
// `helm upgrade --reuse-values` ignores the new chart's defaults.
func SchemaBreaks(released, current string) ([]string, error) {
	var c schemaComparison
	if err := errors.Join(json.Unmarshal([]byte(released), &c.released), json.Unmarshal([]byte(current), &c.current)); err != nil {
		return nil, err
	}
	c.compare("$", c.released, c.current)
	slices.Sort(c.breaks)
	return c.breaks, nil
}

type schemaComparison struct {
	released, current schema // the roots, which references start from
	breaks            []string
}

func (c *schemaComparison) report(path, problem string) {
	c.breaks = append(c.breaks, "chart value "+path+": "+problem)
}

func (c *schemaComparison) compare(path string, old, now schema) {
	old, now = resolve(c.released, old), resolve(c.current, now)
	for name, property := range object(old["properties"]) {
		if counterpart, ok := object(now["properties"])[name]; ok {
			c.compare(path+"."+name, object(property), object(counterpart))
		} else {
			c.report(path+"."+name, "removed")
		}
	}
	for name, property := range object(now["properties"]) {
		// A new property of an open object restricts a key that was already allowed.
		if object(old["properties"])[name] == nil && old["additionalProperties"] != false {
			c.compare(path+"."+name, object(old["additionalProperties"]), object(property))
		}
	}
	for _, keyword := range slices.Sorted(maps.Keys(now)) {
		was, is := old[keyword], now[keyword]
		if (keyword == "items" || keyword == "additionalProperties") && object(is) != nil && was != false {
			c.compare(path+"[]", object(was), object(is))
		} else if restricts(keyword, was, is) {
			c.report(path, fmt.Sprintf("%s changed from %v to %v", keyword, was, is))
		}
	}
}

// restricts reports whether a keyword may refuse more than it did. was is nil for a new keyword.
func restricts(keyword string, was, is any) bool {
	oldLimit, limited := was.(float64)
	limit, _ := is.(float64)
	switch keyword {
	case "$schema", "$comment", "title", "description", "default", "examples", "definitions", "$defs", "properties":
		return false
	case "type", "enum":
		return was == nil || !subset(was, is)
	case "required":
		return !subset(is, was)
	case "additionalProperties":
		return is == false && was != false
	case "minimum", "minLength", "minItems":
		return !limited || limit > oldLimit
	case "maximum", "maxLength", "maxItems":
		return !limited || limit < oldLimit
	}
	return !reflect.DeepEqual(was, is)
}

// resolve follows a reference within the document. It leaves any other reference in place, to be
// compared as text.
func resolve(root, s schema) schema {
	ref, _ := s["$ref"].(string)
	target := root
	for key := range strings.SplitSeq(strings.TrimPrefix(ref, "#/"), "/") {
		target = object(target[key])
	}
	if target == nil {
		return s
	}
	return resolve(root, target)
}

func object(value any) schema {
	s, _ := value.(schema)
	return s
}

// subset compares two lists; a single value stands for a list of one.
func subset(part, whole any) bool {
	list := func(value any) []any {
		if l, ok := value.([]any); ok {
			return l
		}
		return []any{value}
	}
	for _, element := range list(part) {
		if !slices.ContainsFunc(list(whole), func(other any) bool { return reflect.DeepEqual(element, other) }) {
			return false
		}
	}
	return true
}
