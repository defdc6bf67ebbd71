package block

// PatientStream is a Stream that knows whether its client is patient: one with a numbered session
// that resends a request only in a newer session, never because it is late.
type PatientStream interface {
	Patient() bool
}

// Term places a primary in the sequence of a volume's primaries. It tells a patient client's
// connection whether it may continue there; see "Patient clients" in nbd/RELAY.md.
type Term struct {
	Generation Generation
	Follows    Generation // the newest earlier generation that may have served a session
}
