package metapb

import (
	"testing"

	"google.golang.org/protobuf/proto"
)

func TestEveryProposalHasAFencedCommand(t *testing.T) {
	fields := new(ProposeRequest).ProtoReflect().Descriptor().Oneofs().ByName("command").Fields()
	for i := range fields.Len() {
		field, in := fields.Get(i), &ProposeRequest{Fence: &Fence{Generation: 2}}
		in.ProtoReflect().Mutable(field)
		f, err := in.FencedCommand()
		if err != nil {
			t.Fatalf("%s: %v", field.Name(), err)
		}
		got := f.ProtoReflect().WhichOneof(f.ProtoReflect().Descriptor().Oneofs().ByName("kind"))
		if got.Message() != field.Message() || !proto.Equal(f.Fence, in.Fence) {
			t.Errorf("%s became %v", field.Name(), f)
		}
	}
}

func TestAPrimaryCannotSetTheLeastReplicas(t *testing.T) {
	in := &ProposeRequest{Command: &ProposeRequest_MarkOut{MarkOut: &MarkOut{DiskId: "d", Restarted: true, Full: true, Least: 1}}}
	f, err := in.FencedCommand()
	if want := (&MarkOut{DiskId: "d", Restarted: true, Full: true}); err != nil || !proto.Equal(f.GetMarkOut(), want) {
		t.Errorf("got %v, %v; want %v", f, err, want)
	}
}
