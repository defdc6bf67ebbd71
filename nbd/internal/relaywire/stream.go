package relaywire

// Stream is what a relay needs of its client's connection to replace the connection to the primary.
type Stream interface {
	// Secured reports whether the client uses TLS.
	Secured() bool
	// Reopen replaces the stream's Device, as after a handover. It does not block, and has no
	// effect while a Device is being opened.
	Reopen()
}
