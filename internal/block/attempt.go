package block

import "time"

// Attempt identifies one opening of a volume for a plain client's connection. The server that holds
// the connection opens the volume again when the primary fails, and resends unanswered requests.
// See "Failover" in nbd/RELAY.md. The zero Attempt stands for a connection that never resends.
type Attempt struct {
	Stream UUID   // random; the same in all attempts of one client connection
	Number uint64 // rises with every attempt of the stream, from 1
	Last   Served // of the latest attempt that was answered; zero if there is none
}

// Served is the state of a volume in which its primary answered an Attempt.
type Served struct {
	CacheEpoch CacheEpoch
	Generation Generation
}

// IsZero reports whether no primary has answered.
func (s Served) IsZero() bool { return s == Served{} }

// Census tells an answered Attempt about the other streams of its attachment. See "Abandoned
// connections" in nbd/RELAY.md.
type Census struct {
	// Streams counts the streams that the primary has served in its generation.
	Streams uint64
	// WriterAge is the time since the newest client connection that has written was opened. It is
	// 0 if the primary knows of none, or if that connection is the attempt's own.
	WriterAge time.Duration
}

// Term places a primary in the sequence of a volume's primaries. It tells a patient client's
// connection whether it may continue there; see "Patient clients" in nbd/RELAY.md.
type Term struct {
	Generation Generation
	Follows    Generation // the newest earlier generation that may have served a session
}
