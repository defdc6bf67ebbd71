package block

import "errors"

// The shared sentinel errors; match them with errors.Is. Each layer wraps one once, adding the
// operation and the object's id. They are translated only at four boundaries: nbd (errno),
// server/replica/link (frame status), raft/metapb and csi/driver (gRPC codes).
var (
	ErrInvalid      = errors.New("invalid argument")        // retrying the same request cannot succeed
	ErrTooLarge     = errors.New("too large")               // beyond a fixed limit
	ErrNotFound     = errors.New("not found")               // no such object
	ErrExists       = errors.New("already exists")          // an incompatible object has that key
	ErrInUse        = errors.New("in use")                  // the message names the holder
	ErrNoSpace      = errors.New("no space")                // a disk or the cluster is full
	ErrReadOnly     = errors.New("read-only")               // a write to a read-only export
	ErrPermission   = errors.New("permission denied")       // token wrong or revoked
	ErrStale        = errors.New("superseded")              // an older generation, version, session or attempt
	ErrCacheLost    = errors.New("unflushed data was lost") // permanent: the session's cache epoch ended
	ErrUnavailable  = errors.New("unavailable")             // retry later: no primary, no leader, or unreachable
	ErrUnknown      = errors.New("outcome unknown")         // a command may or may not have been applied
	ErrIO           = errors.New("input/output error")      // a disk failed the operation
	ErrCorrupt      = errors.New("corrupt")                 // data read differs from data written
	ErrFormat       = errors.New("unsupported format")      // newer or foreign data; never modified
	ErrUnsupported  = errors.New("not supported")           // the feature is not implemented
	ErrPrecondition = errors.New("precondition failed")     // the object's state does not allow it; names the remedy
	ErrShutdown     = errors.New("shutting down")           // the server is stopping
	ErrMoved        = errors.New("served elsewhere")        // not started: reopen the volume and resubmit
)
