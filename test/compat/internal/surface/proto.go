package surface

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/types/descriptorpb"
)

// Proto describes the encoding of all RPCs and of the named messages. An element is a path of field
// numbers from one of those, so other messages, fields and enum values may be renamed.
func Proto(set *descriptorpb.FileDescriptorSet, stored ...string) Surface {
	s, types := Surface{}, indexProto(set)
	for _, name := range stored {
		types.describe(s, "proto "+name, "."+name, nil)
	}
	for _, file := range set.GetFile() {
		for _, service := range file.GetService() {
			for _, m := range service.GetMethod() {
				rpc := fmt.Sprintf("proto %s.%s/%s", file.GetPackage(), service.GetName(), m.GetName())
				s[rpc] = fmt.Sprintf("client streams: %t, server streams: %t", m.GetClientStreaming(), m.GetServerStreaming())
				types.describe(s, rpc+" request", m.GetInputType(), nil)
				types.describe(s, rpc+" response", m.GetOutputType(), nil)
			}
		}
	}
	return s
}

// Renumbered lists the fields and enum values that have kept their name, but not their number. Proto
// cannot see that two fields of one type have swapped numbers.
func Renumbered(released, current *descriptorpb.FileDescriptorSet) []string {
	was, is := indexProto(released).numbers(), indexProto(current).numbers()
	for name := range was {
		if _, kept := is[name]; !kept {
			delete(was, name)
		}
	}
	return Breaks(was, is)
}

// protoTypes has the types of all files by their full names, which start with a period.
type protoTypes struct {
	messages map[string]*descriptorpb.DescriptorProto
	enums    map[string]*descriptorpb.EnumDescriptorProto
}

func indexProto(set *descriptorpb.FileDescriptorSet) protoTypes {
	types := protoTypes{map[string]*descriptorpb.DescriptorProto{}, map[string]*descriptorpb.EnumDescriptorProto{}}
	for _, file := range set.GetFile() {
		types.add("."+file.GetPackage(), file.GetMessageType(), file.GetEnumType())
	}
	return types
}

func (p protoTypes) add(scope string, messages []*descriptorpb.DescriptorProto, enums []*descriptorpb.EnumDescriptorProto) {
	for _, enum := range enums {
		p.enums[scope+"."+enum.GetName()] = enum
	}
	for _, m := range messages {
		p.messages[scope+"."+m.GetName()] = m
		p.add(scope+"."+m.GetName(), m.GetNestedType(), m.GetEnumType())
	}
}

// describe adds the fields of a message that the enclosing fields lead to.
func (p protoTypes) describe(s Surface, path, message string, enclosing []*descriptorpb.FieldDescriptorProto) {
	for _, f := range p.messages[message].GetField() {
		at := fmt.Sprint(path, ".", f.GetNumber())
		s[at] = fmt.Sprint(f.GetLabel(), " ", f.GetType())
		if f.OneofIndex != nil {
			s[at] += " in a oneof"
		}
		for _, v := range p.enums[f.GetTypeName()].GetValue() {
			s[fmt.Sprint(at, "=", v.GetNumber())] = ""
		}
		if !slices.Contains(enclosing, f) {
			p.describe(s, at, f.GetTypeName(), append(enclosing, f))
		}
	}
}

func (p protoTypes) numbers() Surface {
	s := Surface{}
	for name, m := range p.messages {
		for _, f := range m.GetField() {
			s["proto "+name[1:]+"."+f.GetName()] = fmt.Sprint(f.GetNumber())
		}
	}
	for name, enum := range p.enums {
		for _, v := range enum.GetValue() {
			s["proto "+name[1:]+"."+v.GetName()] = fmt.Sprint(v.GetNumber())
		}
	}
	return s
}
