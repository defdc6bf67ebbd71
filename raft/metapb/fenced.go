package metapb

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
)

// FencedCommand converts a primary's request to the command that the Raft log stores. It drops
// Leave.Least, which only the leader may set.
func (x *ProposeRequest) FencedCommand() (*FencedCommand, error) {
	f := &FencedCommand{Fence: x.GetFence()}
	switch k := x.GetCommand().(type) {
	case *ProposeRequest_Takeover:
		f.Kind = &FencedCommand_Takeover{Takeover: k.Takeover}
	case *ProposeRequest_CommitRuns:
		f.Kind = &FencedCommand_CommitRuns{CommitRuns: k.CommitRuns}
	case *ProposeRequest_ConfirmSize:
		f.Kind = &FencedCommand_ConfirmSize{ConfirmSize: k.ConfirmSize}
	case *ProposeRequest_ConfirmDetach:
		f.Kind = &FencedCommand_ConfirmDetach{ConfirmDetach: k.ConfirmDetach}
	case *ProposeRequest_Leave:
		f.Kind = &FencedCommand_Leave{Leave: &Leave{DiskId: k.Leave.GetDiskId(), Restarted: k.Leave.GetRestarted(), Full: k.Leave.GetFull()}}
	case *ProposeRequest_Join:
		f.Kind = &FencedCommand_Join{Join: k.Join}
	case *ProposeRequest_MoveRun:
		f.Kind = &FencedCommand_MoveRun{MoveRun: k.MoveRun}
	case *ProposeRequest_TakeCut:
		f.Kind = &FencedCommand_TakeCut{TakeCut: k.TakeCut}
	case *ProposeRequest_FinishCut:
		f.Kind = &FencedCommand_FinishCut{FinishCut: k.FinishCut}
	case *ProposeRequest_DropReplica:
		f.Kind = &FencedCommand_DropReplica{DropReplica: k.DropReplica}
	case *ProposeRequest_ConfirmWriteThrough:
		f.Kind = &FencedCommand_ConfirmWriteThrough{ConfirmWriteThrough: k.ConfirmWriteThrough}
	default:
		return nil, fmt.Errorf("%w: the request has no command, or one that this server does not support", block.ErrInvalid)
	}
	return f, nil
}
