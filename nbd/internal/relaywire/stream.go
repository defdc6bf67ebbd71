package relaywire

import "github.com/gabion-storage/gabion/internal/block"

// Stream is what a relay needs of its client's connection, beyond a block.Stream.
type Stream interface {
	// Secured reports whether the client uses TLS.
	Secured() bool
	// Reopen replaces the stream's Device, as after a handover. It does not block, and has no
	// effect while a Device is being opened.
	Reopen()
	// DropPayload frees the payload of a patient client's outstanding write. If the write is then
	// returned with block.ErrMoved, the connection is closed.
	DropPayload(write *block.Request)
}
