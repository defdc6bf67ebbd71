package driver

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"unicode"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// ErrPending means that an earlier call on the same volume is still running. The caller should
// retry; the error clears when that call ends.
var ErrPending = errors.New("another call is in progress")

// table maps sentinels to gRPC codes. If an error wraps several, the first matching row wins, so
// the codes that let the caller assume least come first: to a container orchestrator, ABORTED and
// UNAVAILABLE mean that the volume may exist.
var table = []struct {
	sentinel error
	code     codes.Code
}{
	{ErrPending, codes.Aborted},
	{block.ErrUnknown, codes.Aborted},
	{block.ErrStale, codes.Aborted}, // also for an invalid page token, as CSI requires
	{block.ErrTooLarge, codes.OutOfRange},
	{block.ErrInvalid, codes.InvalidArgument},
	{block.ErrNotFound, codes.NotFound},
	{block.ErrExists, codes.AlreadyExists},
	{block.ErrInUse, codes.FailedPrecondition},
	{block.ErrReadOnly, codes.FailedPrecondition},
	{block.ErrFormat, codes.FailedPrecondition},
	{block.ErrPrecondition, codes.FailedPrecondition},
	{block.ErrNoSpace, codes.ResourceExhausted},
	{block.ErrPermission, codes.PermissionDenied},
	{block.ErrCacheLost, codes.DataLoss},
	{block.ErrCorrupt, codes.DataLoss},
	{block.ErrUnsupported, codes.Unimplemented},
	{block.ErrShutdown, codes.Unavailable},
	{block.ErrUnavailable, codes.Unavailable},
	{block.ErrMoved, codes.Unavailable},
	{block.ErrIO, codes.Internal},
	{context.DeadlineExceeded, codes.DeadlineExceeded},
	{context.Canceled, codes.Canceled},
}

// code returns the gRPC code of a service's error. A status error, such as the generated one for an
// unimplemented method, keeps its code.
func code(err error) codes.Code {
	for _, row := range table {
		if errors.Is(err, row.sentinel) {
			return row.code
		}
	}
	if s, ok := status.FromError(err); ok { // also for nil
		return s.Code()
	}
	return codes.Internal
}

// maxSentence limits an error message, in bytes. Kubernetes truncates events at 1024.
const maxSentence = 1000

// sentence is an error's text in one line of bounded length.
func sentence(err error) string {
	line := err.Error()
	if s, ok := status.FromError(err); ok && s.Code() != codes.OK {
		line = s.Message()
	}
	line = strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return ' '
		}
		return r
	}, strings.ToValidUTF8(line, "?"))
	if len(line) <= maxSentence {
		return line
	}
	kept := text.Truncate(line, maxSentence)
	return fmt.Sprintf("%s… (%d bytes more)", kept, len(line)-len(kept))
}
