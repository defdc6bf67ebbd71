// Package driver is the CSI endpoint: a gRPC server on a UNIX socket, the Identity service, and the
// interceptors that all calls share.
//
// The Controller and Node services return plain errors that wrap a sentinel of internal/block (or
// ErrPending). Only the table in errors.go maps them to gRPC codes. Operators read the error text
// as an event on the claim, so it must be a full sentence.
//
// The interceptors, outermost first:
//
//   - report logs the method, ids, code and duration, translates the error, and redacts request
//     fields that may contain secrets from its text.
//   - recover turns a panic into INTERNAL and logs the stack.
//   - deadline supplies a default deadline, and replies shortly before the caller's expires.
//   - dropSecrets removes secrets from all calls but those whose secrets unlock volumes.
//   - turn serializes Controller calls on the same object. A call that waits too long, or finds too
//     many waiting, is ABORTED.
//
// The streams of the SnapshotMetadata service take no turn, and their timeout restarts with each
// message.
//
// The only goroutines are gRPC's, one per connection and one per call. Stop waits for them.
package driver
