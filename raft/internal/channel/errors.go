package channel

import (
	"errors"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Refusal returns the status which says that one side does not accept the other's certificate, or
// its lack of one. The call was not executed, and another server or connection may accept it.
// Clients of every release read it as block.ErrPermission. It carries the reason's details.
func Refusal(reason error) error {
	s := status.New(codes.Unauthenticated, reason.Error())
	for _, d := range status.Convert(metapb.ToStatus(reason)).Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok && len(info.Metadata) > 0 {
			info.Domain = detail.RefusalDomain
			if detailed, err := s.WithDetails(info); err == nil {
				s = detailed
			}
		}
	}
	return s.Err()
}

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
