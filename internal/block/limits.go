package block

import "time"

// Limits are a volume's rate limits, for all its connections together. Zero means no limit.
type Limits struct {
	IOPS       int64 // reads, writes, trims and write-zeroes requests per second
	Throughput int64 // bytes read and written per second
}

// MaxThrottleDelay is how long a primary holds back a request of a client that resends. After that
// it exceeds the limits. Waiting writes hold memory, so they can stop their connection's reader for
// this long, and a relay gives up on a primary that reads nothing for 500 ms.
const MaxThrottleDelay = 400 * time.Millisecond

// Limitable is a Stream that adapts its use of memory to its volume's rate limits.
type Limitable interface {
	// Limit reports a change of the limits; a newly opened Device has none. It does not block. A
	// stream whose client resends calls overrun, without locks, before it waits for payload memory.
	// The Device then starts the stream's throttled requests, which hold such memory.
	Limit(l Limits, overrun func())
}
