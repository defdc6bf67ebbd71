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
