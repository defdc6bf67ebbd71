package channel

import (
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Refusal returns the status which says that one side does not accept the other's certificate, or
// its lack of one. The call was not executed, and another server or connection may accept it.
// Clients of every release read it as block.ErrPermission.
func Refusal(reason error) error { return status.Error(codes.Unauthenticated, reason.Error()) }

// IsRefusal recognises a Refusal, also after metapb.FromStatus.
func IsRefusal(err error) bool {
	if e, ok := errors.AsType[*metapb.Error](err); ok {
		return e.Code() == codes.Unauthenticated
	}
	return status.Code(err) == codes.Unauthenticated
}

// ErrCallLimit answers a call on a connection that has made all the calls that a peer without a
// valid certificate may make. The call was not executed, and a new connection accepts it.
var ErrCallLimit = status.Error(codes.Unavailable, "a connection without a valid certificate is limited to a few calls: connect again")
