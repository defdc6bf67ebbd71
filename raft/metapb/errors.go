package metapb

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
)

// errorDomain marks the ErrorInfo detail of every error that the service itself returns. A status
// without it comes from the transport or a proxy, and says nothing about what the service did.
const errorDomain = "gabion"

// Errors specific to this API, in addition to the sentinels of package block.
var (
	ErrPageToken   = errors.New("invalid page token")    // ask for the first page again
	ErrIndexGone   = errors.New("index no longer kept")  // read the state again, then watch
	ErrSlowWatcher = errors.New("watcher fell behind")   // resume after the last index received
	ErrInternal    = errors.New("internal server error") // a bug; see the server's log
)

type mapping struct {
	sentinel error
	code     codes.Code
	reason   string
}

// table maps sentinels to gRPC codes. Reasons are stable names on the wire. The first matching row
// wins, so the sentinels that let the caller assume the least come first.
var table = []mapping{
	{block.ErrUnknown, codes.Aborted, "UNKNOWN_OUTCOME"},
	{block.ErrStale, codes.Aborted, "SUPERSEDED"},
	{ErrPageToken, codes.Aborted, "PAGE_TOKEN"}, // the code CSI asks for
	{ErrSlowWatcher, codes.Aborted, "SLOW_WATCHER"},
	{ErrIndexGone, codes.OutOfRange, "INDEX_GONE"},
	{block.ErrTooLarge, codes.OutOfRange, "TOO_LARGE"},
	{block.ErrInvalid, codes.InvalidArgument, "INVALID"},
	{block.ErrNotFound, codes.NotFound, "NOT_FOUND"},
	{block.ErrExists, codes.AlreadyExists, "EXISTS"},
	{block.ErrInUse, codes.FailedPrecondition, "IN_USE"},
	{block.ErrReadOnly, codes.FailedPrecondition, "READ_ONLY"},
	{block.ErrFormat, codes.FailedPrecondition, "FORMAT"},
	{block.ErrPrecondition, codes.FailedPrecondition, "PRECONDITION"},
	{block.ErrNoSpace, codes.ResourceExhausted, "NO_SPACE"},
	{block.ErrPermission, codes.PermissionDenied, "PERMISSION"},
	{block.ErrCacheLost, codes.DataLoss, "CACHE_LOST"},
	{block.ErrCorrupt, codes.DataLoss, "CORRUPT"},
	{block.ErrUnsupported, codes.Unimplemented, "UNSUPPORTED"},
	{block.ErrShutdown, codes.Unavailable, "SHUTDOWN"},
	{block.ErrMoved, codes.Unavailable, "MOVED"},
	{block.ErrUnavailable, codes.Unavailable, "UNAVAILABLE"},
	{block.ErrIO, codes.Internal, "IO"},
	{ErrInternal, codes.Internal, "INTERNAL"},
}

// foreign gives the most likely meaning of a status that lacks the service's detail.
var foreign = map[codes.Code]error{
	codes.Canceled:           context.Canceled,
	codes.InvalidArgument:    block.ErrInvalid,
	codes.DeadlineExceeded:   context.DeadlineExceeded,
	codes.NotFound:           block.ErrNotFound,
	codes.AlreadyExists:      block.ErrExists,
	codes.PermissionDenied:   block.ErrPermission,
	codes.ResourceExhausted:  block.ErrTooLarge, // gRPC's own: a message over the limit
	codes.FailedPrecondition: block.ErrPrecondition,
	codes.Aborted:            block.ErrUnknown,
	codes.OutOfRange:         block.ErrTooLarge,
	codes.Unimplemented:      block.ErrUnsupported,
	codes.Unavailable:        block.ErrUnavailable,
	codes.DataLoss:           block.ErrCorrupt,
	codes.Unauthenticated:    block.ErrPermission,
}

// ToStatus converts err to the gRPC status that the service returns. It passes nil and statuses
// through, and treats an error that wraps no sentinel as internal.
func ToStatus(err error) error {
	if _, ok := status.FromError(err); ok {
		return err
	}
	code, reason := codes.Internal, "INTERNAL"
	switch row := slices.IndexFunc(table, func(m mapping) bool { return errors.Is(err, m.sentinel) }); {
	case row >= 0:
		code, reason = table[row].code, table[row].reason
	case errors.Is(err, context.DeadlineExceeded):
		code, reason = codes.DeadlineExceeded, "DEADLINE"
	case errors.Is(err, context.Canceled):
		code, reason = codes.Canceled, "CANCELED"
	}
	info := &errdetails.ErrorInfo{Domain: errorDomain, Reason: reason, Metadata: details(err)}
	if errors.Is(err, context.DeadlineExceeded) {
		info.Metadata[detail.Deadline] = "exceeded" // the code may be another sentinel's
	}
	s, detailErr := status.New(code, err.Error()).WithDetails(info)
	if detailErr != nil {
		return status.Error(code, err.Error())
	}
	return s.Err()
}

// FromStatus converts a gRPC status back to an error that wraps the original sentinel and has the
// service's message as its text.
func FromStatus(err error) error {
	if err == nil {
		return nil
	}
	s, ok := status.FromError(err)
	if !ok {
		return err
	}
	e := &Error{message: s.Message(), code: s.Code(), sentinel: foreign[s.Code()]}
	for _, d := range s.Details() {
		info, ok := d.(*errdetails.ErrorInfo)
		if info.GetDomain() == detail.RefusalDomain {
			e.details = info.GetMetadata()
		}
		if !ok || info.GetDomain() != errorDomain {
			continue
		}
		e.answered, e.details = true, info.GetMetadata()
		for _, row := range table {
			if row.reason == info.GetReason() {
				e.sentinel = row.sentinel
			}
		}
	}
	if e.code == codes.Unimplemented && !e.answered { // gRPC's own: "unknown method"
		e.message += "; the server runs an older release, so upgrade all servers first"
	}
	return e
}

// Error is a failed call as the client sees it. errors.Is finds its sentinel.
type Error struct {
	message  string
	code     codes.Code
	sentinel error
	answered bool
	details  map[string]string
}

// Error returns the service's message.
func (e *Error) Error() string {
	if e.message == "" {
		return e.code.String()
	}
	return e.message
}

// Unwrap returns the sentinel, or nil if the status names none.
func (e *Error) Unwrap() error { return e.sentinel }

// Code returns the gRPC code.
func (e *Error) Code() codes.Code { return e.code }

// Answered reports whether the service itself answered. If not, the call may
// or may not have reached it.
func (e *Error) Answered() bool { return e.answered }

// Detail returns a machine-readable detail, such as the volume id under "tombstone", or "".
func (e *Error) Detail(key string) string { return e.details[key] }

// DetailOf returns the first value of a detail in err's tree, or "". Unlike errors.As, it looks past an
// Error that lacks the detail.
func DetailOf(err error, key string) string {
	switch e := err.(type) { //nolint:errorlint // this function walks the tree itself
	case *Error:
		return e.Detail(key)
	case interface{ Unwrap() error }:
		return DetailOf(e.Unwrap(), key)
	case interface{ Unwrap() []error }:
		for _, branch := range e.Unwrap() {
			if value := DetailOf(branch, key); value != "" {
				return value
			}
		}
	}
	return ""
}

// Details of errors.
const (
	// DetailCluster is the id of the cluster that answers.
	DetailCluster = "cluster"
	// DetailStranded names a node that is down and is the only one that could serve the volume and
	// confirm the request.
	DetailStranded = "stranded"
)

// WithDetail attaches a key and value to an error. ToStatus sends them to the client.
func WithDetail(err error, key, value string) error { return &detailed{err, key, value} }

type detailed struct {
	error
	key, value string
}

func (d *detailed) Unwrap() error { return d.error }

// details returns all details attached to err.
func details(err error) map[string]string {
	all := map[string]string{}
	for d := (*detailed)(nil); errors.As(err, &d); err = d.error {
		all[d.key] = d.value
	}
	return all
}

// ParseVolumeID is block.ParseUUID for a field of a request.
func ParseVolumeID(field, s string) (block.VolumeID, error) {
	u, err := block.ParseUUID(s)
	if err != nil {
		return block.VolumeID{}, fmt.Errorf("%s: %w", field, err)
	}
	return block.VolumeID{UUID: u}, nil
}
