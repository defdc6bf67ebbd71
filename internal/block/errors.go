package block

import "errors"

// The shared sentinel errors; match them with errors.Is. Each layer wraps one once, adding the
// operation and the object's id. They are translated only at four boundaries: nbd (errno),
// server/replica/link (frame status), raft/metapb and csi/driver (gRPC codes).
var (
	ErrInvalid    = errors.New("invalid argument")  // an identical retry cannot succeed
	ErrTooLarge   = errors.New("too large")         // beyond a fixed limit
	ErrNotFound   = errors.New("not found")         // no such object
	ErrExists     = errors.New("already exists")    // an incompatible object has that key
	ErrInUse      = errors.New("in use")            // the message names the holder
	ErrNoSpace    = errors.New("no space")          // a disk or the cluster is full
	ErrReadOnly   = errors.New("read-only")         // a write to a read-only export
	ErrPermission = errors.New("permission denied") // token wrong or revoked
	// ErrStale refers to an older generation, version, session or attempt.
	ErrStale = errors.New("superseded")
	// ErrCacheLost is permanent: the session's cache epoch has ended.
	ErrCacheLost = errors.New("unflushed data was lost")
	// ErrUnavailable means retry later: no primary, no leader, or an unreachable peer.
	ErrUnavailable = errors.New("unavailable")
	ErrUnknown     = errors.New("outcome unknown")    // a command may have been applied
	ErrIO          = errors.New("input/output error") // a disk failed the operation
	ErrCorrupt     = errors.New("corrupt")            // data read differs from data written
	ErrFormat      = errors.New("unsupported format") // newer or foreign data; never modified
	ErrUnsupported = errors.New("not supported")      // the feature is not implemented
	// ErrPrecondition means the object's state forbids the operation. The message names the remedy.
	ErrPrecondition = errors.New("precondition failed")
	ErrShutdown     = errors.New("shutting down") // the server is stopping
	// ErrMoved means that the request was not started: reopen the volume and resubmit it.
	ErrMoved = errors.New("served elsewhere")
)
