package block

import (
	"crypto/tls"
	"net"
	"time"
)

// Stream is one client connection as a Device sees it: the owner of requests.
// All methods may be called from any goroutine.
type Stream interface {
	Client

	// ReadBuffer returns the r.Length bytes that a read's content goes to, and
	// stores them in r.Data. It may block on the stream's byte budget, so it is
	// called without locks, after the request was started. It returns an error
	// only if the stream is closed, or has given this Device up.
	ReadBuffer(r *Request) error
	// TryReadBuffer is a non-blocking ReadBuffer. If it returns false, it had no effect.
	TryReadBuffer(r *Request) bool
	// Blocking asks whether the goroutine in Submit may wait for a disk. The Device calls it at
	// most once per Submit, after accepting the whole batch, and must not wait if it returns false.
	// If a permitted wait lasts long, another goroutine calls handOff, then resumes reading and
	// calls Submit. handOff must not block, and may run after Submit has returned.
	Blocking(handOff func()) bool
	// Complete hands back a finished request: r.Err is set, or r.Data filled.
	// It never blocks on the client. Each submitted request is completed
	// exactly once, also after the stream was closed; r belongs to the stream
	// again from then on.
	Complete(r *Request)
	// Close asks the stream to end: it stops reading at once and calls
	// Device.Disconnect. It does not wait. A resumable stream may go on with another Device.
	Close(reason error)
	// Moved reports a handover of the volume: every further request completes with ErrMoved. The
	// notification may be delayed. It does not block.
	Moved()
	// Reopen replaces the stream's Device, as after a handover. It does not block, and has no
	// effect while a Device is being opened.
	Reopen()
	// NextAttempt returns the identity with which to open the volume for a plain client. It is called
	// for each try. A Device that answers in Info.Served makes the stream resumable: the stream then
	// opens the volume again after a Close whose reason wraps ErrUnavailable, and resends the requests
	// that were completed with ErrShutdown.
	NextAttempt() Attempt

	// Limit reports a change of the volume's rate limits; a newly opened Device has none. It does not
	// block. A stream whose client times out calls overrun, without locks, before it waits for payload
	// memory. The Device then starts the stream's throttled requests, which hold such memory.
	Limit(l Limits, overrun func())
	// DropPayload frees the payload of a patient client's outstanding write. If the write is then
	// returned with ErrMoved, the connection is closed.
	DropPayload(write *Request)
}

// Client describes the other end of a Stream.
type Client interface {
	// RemoteAddr returns the original client's address, also for a relayed session. It is
	// meaningless for a UNIX socket.
	RemoteAddr() net.Addr
	// Relayed reports whether another server relays the session. A session is relayed at most once.
	Relayed() bool
	// TLSState tells how the connection's peer has authenticated. It is nil without TLS.
	TLSState() *tls.ConnectionState
	// Patient reports whether the client has a numbered session, and resends a request only in a newer
	// session, never because the reply is late.
	Patient() bool
}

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

// Limits are a volume's rate limits, for all its connections together. Zero means no limit.
type Limits struct {
	IOPS       int64 // reads, writes, trims and write-zeroes requests per second
	Throughput int64 // bytes read and written per second
}

// MaxThrottleDelay is how long a primary holds back a request of a client that resends. After that
// it exceeds the limits. Waiting writes hold memory, so they can stop their connection's reader for
// this long, and a relay gives up on a primary that reads nothing for 500 ms.
const MaxThrottleDelay = 400 * time.Millisecond
