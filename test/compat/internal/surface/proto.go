package surface

import (
	"cmp"
	"fmt"

	"google.golang.org/protobuf/types/descriptorpb"
)

// Proto describes messages, fields, enum values and RPCs, regardless of the file that defines them.
func Proto(set *descriptorpb.FileDescriptorSet) Surface {
	s := Surface{}
	for _, file := range set.GetFile() {
		scope := "proto " + file.GetPackage()
		s.addProtoTypes(scope, file.GetMessageType(), file.GetEnumType())
		for _, service := range file.GetService() {
			for _, m := range service.GetMethod() {
				s[scope+"."+service.GetName()+"/"+m.GetName()] = fmt.Sprintf("(%s) returns (%s)",
					streamed(m.GetClientStreaming(), m.GetInputType()), streamed(m.GetServerStreaming(), m.GetOutputType()))
			}
		}
	}
	return s
}

func streamed(stream bool, message string) string {
	if stream {
		return "stream " + message
	}
	return message
}

func (s Surface) addProtoTypes(scope string, messages []*descriptorpb.DescriptorProto, enums []*descriptorpb.EnumDescriptorProto) {
	for _, enum := range enums {
		for _, v := range enum.GetValue() {
			s[scope+"."+enum.GetName()+"."+v.GetName()] = fmt.Sprint(v.GetNumber())
		}
	}
	for _, m := range messages {
		name := scope + "." + m.GetName()
		s[name] = ""
		for _, f := range m.GetField() {
			field := fmt.Sprintf("%s %s %s = %d", f.GetLabel(), cmp.Or(f.GetTypeName(), f.GetType().String()), f.GetJsonName(), f.GetNumber())
			if f.OneofIndex != nil {
				field += " in oneof " + m.GetOneofDecl()[f.GetOneofIndex()].GetName()
			}
			s[name+"."+f.GetName()] = field
		}
		s.addProtoTypes(name, m.GetNestedType(), m.GetEnumType())
	}
}
