package surface

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"go/ast"
	"go/types"
	"io"
	"reflect"
	"slices"
	"strings"
)

// Volatile names the JSON fields that differ between two runs of the same commands.
type Volatile struct {
	Value    []string // only the type is compared
	Presence []string // not compared at all
}

// AddJSON adds the path, type and value of every field in a sequence of JSON documents. The order
// of documents and of array elements is ignored.
func (s Surface) AddJSON(name, text string, volatile Volatile) error {
	decoder := json.NewDecoder(strings.NewReader(text))
	decoder.UseNumber()
	for {
		var document any
		if err := decoder.Decode(&document); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		s.addValue(name+" $", "", document, volatile)
	}
}

func (s Surface) addValue(path, field string, value any, volatile Volatile) {
	if slices.Contains(volatile.Presence, field) {
		return
	}
	switch v := value.(type) {
	case map[string]any:
		s[path] = "object"
		for key, member := range v {
			s.addValue(path+"."+key, key, member, volatile)
		}
	case []any:
		s[path] = "array"
		for _, element := range v {
			s.addValue(path+"[]", field, element, volatile)
		}
	default:
		// The elements of an array may differ in type, as named and unnamed enum values do.
		seen := append(strings.Fields(s[path]), fmt.Sprintf("%T", v))
		s[path] = strings.Join(slices.Compact(slices.Sorted(slices.Values(seen))), " ")
		if !slices.Contains(volatile.Value, field) {
			s[fmt.Sprintf("%s=%v", path, v)] = ""
		}
	}
}

// Shape is the JSON encoding of a struct type. Shapes cover the fields that are printed only in
// rare states, which a comparison of actual output does not see.
type Shape struct {
	Name   string // for messages only
	Fields Surface
}

// Shapes returns the shapes of a package's struct types that have JSON tags. It omits generated protobuf
// messages, because Gabion never encodes one as JSON.
func Shapes(info *types.Info) (shapes []Shape) {
	names := map[types.Type]string{}
	for _, object := range info.Defs {
		if t, ok := object.(*types.TypeName); ok {
			names[t.Type().Underlying()] = t.Name()
		}
	}
	for expr, typed := range info.Types {
		if _, ok := expr.(*ast.StructType); !ok {
			continue
		}
		if text := typed.Type.String(); strings.Contains(text, `json:\"`) && !strings.Contains(text, `protobuf:\"`) {
			shape := Shape{cmp.Or(names[typed.Type], "struct"), Surface{}}
			shape.Fields.addType("", typed.Type, nil)
			shapes = append(shapes, shape)
		}
	}
	slices.SortFunc(shapes, func(a, b Shape) int { return strings.Compare(a.Name, b.Name) })
	return shapes
}

// ShapeBreaks requires that for each released shape some current shape has all its fields, so
// types may be renamed and moved. It reports the differences from the closest shape.
func ShapeBreaks(released, current []Shape) (breaks []string) {
	for _, old := range released {
		closest := Breaks(old.Fields, nil)
		for _, shape := range current {
			if found := Breaks(old.Fields, shape.Fields); len(found) < len(closest) {
				closest = found
			}
		}
		for _, b := range closest {
			breaks = append(breaks, "JSON "+old.Name+b)
		}
	}
	return breaks
}

func (s Surface) addType(path string, t types.Type, enclosing []types.Type) {
	if slices.Contains(enclosing, t) {
		s[path] = "recursive"
		return
	}
	enclosing = append(enclosing, t)
	for _, method := range []string{"MarshalJSON", "MarshalText"} {
		if found, _, _ := types.LookupFieldOrMethod(t, true, nil, method); found != nil {
			s[path] = "the result of " + method
			return
		}
	}
	switch u := t.Underlying().(type) {
	case *types.Pointer:
		s.addType(path, u.Elem(), enclosing)
	case *types.Slice:
		s.addType(path+"[]", u.Elem(), enclosing)
	case *types.Map:
		s.addType(path+".*", u.Elem(), enclosing)
	case *types.Struct:
		s.addFields(path, u, enclosing)
	default:
		s[path] = u.String()
		if basic, ok := u.(*types.Basic); ok && basic.Info()&types.IsInteger != 0 {
			s[path] = "integer"
		}
	}
}

func (s Surface) addFields(path string, t *types.Struct, enclosing []types.Type) {
	for i := range t.NumFields() {
		field := t.Field(i)
		name, options, _ := strings.Cut(reflect.StructTag(t.Tag(i)).Get("json"), ",")
		switch {
		case field.Embedded() && name == "":
			s.addType(path, field.Type(), enclosing)
		case field.Exported() && name != "-":
			at := path + "." + cmp.Or(name, field.Name())
			s.addType(at, field.Type(), enclosing)
			if strings.Contains(options, "string") {
				s[at] = "string"
			}
			if !strings.Contains(options, "omit") {
				s[at+" (when empty)"] = ""
			}
		}
	}
}
