// Package detail names the machine-readable parts of the metadata API's errors and problems that
// one package writes and another reads. Their values pass between releases, and must not change.
package detail

const (
	// Removed is the key of the revoked identity that was refused.
	Removed = "removed"
	// Retired is the key of a data directory that a readmission has replaced.
	Retired = "retired"
	// Deadline is set if the server gave up at the call's deadline.
	Deadline = "deadline"
	// Checking is the key of the snapshot whose check a revert is waiting for.
	Checking = "checking"
	// Vacant is the key of the reason why the successor of a disk is not there yet.
	Vacant = "vacant"
	// RefusalDomain marks the ErrorInfo of a refused certificate. It has details, but is no answer
	// of the service.
	RefusalDomain = "gabion-refusal"
	// AwaitedInEpoch precedes the epoch's number in the problem of a disk that has not rejoined since
	// a quorum recovery. The replicated state has no other record of that.
	AwaitedInEpoch = " metadata epoch "
	// NodeRemoved is the format of the problem of a disk whose node was removed.
	NodeRemoved = "node %q was removed"
)
