package goapi

import (
	"fmt"
	"go/types"
	"slices"
	"strings"
)

// Added lists the importable names that released lacks, as "package.Name" or "package.Type.Member".
// It omits the members of a new type, and generated names.
func Added(released, current Module) (added []string) {
	old, now := released.exports(), current.exports()
	for name, e := range now {
		_, known := old[name]
		if _, ownerKnown := old[e.owner]; !known && (e.owner == "" || ownerKnown) && !current.Generated(e.object) {
			added = append(added, name)
		}
	}
	slices.Sort(added)
	return added
}

type export struct {
	object types.Object
	owner  string // the type of a field or method
}

func (m Module) exports() map[string]export {
	all := map[string]export{}
	for _, p := range m.public() {
		for _, name := range p.Scope().Names() {
			o := p.Scope().Lookup(name)
			if !o.Exported() {
				continue
			}
			name = strings.TrimPrefix(qualified(o), m.Path+"/")
			all[name] = export{object: o}
			if _, isType := o.(*types.TypeName); !isType {
				continue
			}
			for _, member := range members(o.Type(), map[types.Type]bool{}) {
				if member.Exported() {
					all[name+"."+member.Name()] = export{member, name}
				}
			}
		}
	}
	return all
}

// members returns the methods and fields of a type, including those of embedded types.
func members(t types.Type, seen map[types.Type]bool) (list []types.Object) {
	if p, ok := t.(*types.Pointer); ok {
		t = p.Elem()
	}
	if seen[t] {
		return nil
	}
	seen[t] = true
	for _, receiver := range []types.Type{t, types.NewPointer(t)} {
		for method := range types.NewMethodSet(receiver).Methods() {
			list = append(list, method.Obj())
		}
	}
	if s, ok := t.Underlying().(*types.Struct); ok {
		for field := range s.Fields() {
			if list = append(list, field); field.Embedded() {
				list = append(list, members(field.Type(), seen)...)
			}
		}
	}
	return list
}

// ParseReasons reads paragraphs that each have a comment and the names that it explains.
func ParseReasons(text string) (map[string]string, error) {
	reasons := map[string]string{}
	var reason []string
	for line := range strings.Lines(text) {
		switch words := strings.Fields(line); {
		case len(words) == 0:
			reason = nil
		case words[0] == "#":
			reason = append(reason, words[1:]...)
		case len(reason) == 0:
			return nil, fmt.Errorf("%s has no comment with a reason above it", words[0])
		default:
			for _, name := range words {
				reasons[name] = strings.Join(reason, " ")
			}
		}
	}
	return reasons, nil
}
