package metapb

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
)

// FencedCommand converts a primary's request to the command that the Raft log stores. It drops
// MarkOut.Least, which only the leader may set.
func (x *ProposeRequest) FencedCommand() (*FencedCommand, error) {
	f := &FencedCommand{Fence: x.GetFence()}
	from, to := x.ProtoReflect(), f.ProtoReflect()
	field := from.WhichOneof(from.Descriptor().Oneofs().ByName("command"))
	if field == nil {
		return nil, fmt.Errorf("%w: the request has no command, or one that this server does not support", block.ErrInvalid)
	}
	// Both messages give each command the same name.
	command := to.Mutable(to.Descriptor().Fields().ByName(field.Name())).Message()
	proto.Merge(command.Interface(), from.Get(field).Message().Interface())
	if markOut := f.GetMarkOut(); markOut != nil {
		f.Kind = &FencedCommand_MarkOut{MarkOut: &MarkOut{DiskId: markOut.DiskId, Restarted: markOut.Restarted, Full: markOut.Full}}
	}
	return f, nil
}
