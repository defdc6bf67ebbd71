// Package client is a pipelined user-space NBD client for copying data, the CLI and tests. Dial
// opens an export on one server; Follow fails over between several. Replies are validated: an
// invalid one closes the connection with ErrProtocol, and an unresponsive server causes
// os.ErrDeadlineExceeded.
//
// A request's error wraps the sentinel for its errno: EPERM block.ErrPermission, EIO block.ErrIO,
// EINVAL block.ErrInvalid, ENOSPC block.ErrNoSpace, ENOTSUP block.ErrUnsupported, ESHUTDOWN
// block.ErrShutdown. If the connection closes before the reply, the error wraps
// block.ErrUnavailable, and the request may or may not have been executed.
package client
